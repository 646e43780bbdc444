//! Runs the linearizability search of the black-box checker on histories that were recorded from
//! real systems and whose verdicts are known.
//!
//! The recordings are not part of the project. The test searches for them beside the workspace, in
//! `../shared/histories`, and is skipped if they are missing.

#![cfg(feature = "kv")]
#![expect(clippy::print_stdout, reason = "a skipped test prints a message")]

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use sim_tests::kv::linearizability::{Call, Model, SearchResult, Verdict, search};

/// The step limit of the search. It is far more than any recording needs (about 21,000 steps), but
/// takes only about a second to reach.
const STEPS_MAX: u64 = 1_000_000;

#[test]
fn every_recorded_history_gets_its_known_verdict() {
    let Some(folder) = histories_folder() else {
        println!("skipped: there are no recorded histories in ../shared/histories");
        return;
    };
    let mut wrong = Vec::new();
    let mut hardest = (0, String::new());
    let verdicts = verdicts(&folder);
    assert!(50 < verdicts.len(), "too few histories have a known verdict");
    for (name, expected) in &verdicts {
        let text = fs::read_to_string(folder.join(name)).unwrap();
        let result = match name.ends_with(".log") {
            true => search(&Register, &parse_register(&text), STEPS_MAX),
            false => check_keys(&text),
        };
        hardest = hardest.max((result.steps, name.clone()));
        let verdict = if *expected { Verdict::Linearizable } else { Verdict::NotLinearizable };
        if result.verdict != verdict {
            wrong.push(format!("{name}: {verdict:?} expected, found {result:?}"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    println!("{} histories; the hardest took {} steps: {}", verdicts.len(), hardest.0, hardest.1);
}

/// Finds the recordings: `shared/histories` in the nearest directory above the workspace that has
/// them.
fn histories_folder() -> Option<PathBuf> {
    let workspace = Path::new(env!("CARGO_MANIFEST_DIR")).parent()?;
    let mut above = workspace.ancestors().skip(1).map(|it| it.join("shared/histories"));
    above.find(|it| it.join("expected.json").is_file())
}

/// Whether each history is linearizable, according to `expected.json` or to its file name
/// (`-ok.txt`, `-bad.txt`).
fn verdicts(folder: &Path) -> BTreeMap<String, bool> {
    let json = fs::read_to_string(folder.join("expected.json")).unwrap();
    let json: serde_json::Value = serde_json::from_str(&json).unwrap();
    let listed = json["linearizable"].as_object().unwrap();
    let mut verdicts: BTreeMap<String, bool> =
        listed.iter().map(|(name, verdict)| (name.clone(), verdict.as_bool().unwrap())).collect();
    for file in fs::read_dir(folder).unwrap() {
        let name = file.unwrap().file_name().into_string().unwrap();
        if name.ends_with("-ok.txt") || name.ends_with("-bad.txt") {
            verdicts.insert(name.clone(), name.ends_with("-ok.txt"));
        }
    }
    verdicts
}

/// A register with compare-and-swap by value. Its state is `None` until the first write.
struct Register;

#[derive(Clone, Debug, PartialEq)]
enum RegisterOp {
    Read { saw: Option<u64> },
    Write { value: u64 },
    Swap { from: u64, to: u64, matched: bool },
}

impl Model for Register {
    type State = Option<u64>;
    type Op = RegisterOp;

    fn initial(&self) -> Option<u64> {
        None
    }

    fn step(&self, state: &Option<u64>, op: &RegisterOp, next: &mut Vec<Option<u64>>) {
        match *op {
            RegisterOp::Read { saw } => next.extend((*state == saw).then_some(*state)),
            RegisterOp::Write { value } => next.push(Some(value)),
            RegisterOp::Swap { from, to, matched } => {
                if (*state == Some(from)) == matched {
                    next.push(if matched { Some(to) } else { *state });
                }
            }
        }
    }

    fn only_reads(&self, op: &RegisterOp) -> bool {
        match op {
            RegisterOp::Read { .. } => true,
            RegisterOp::Write { .. } => false,
            RegisterOp::Swap { matched, .. } => !matched,
        }
    }
}

/// Parses lines of `process :invoke|:ok|:fail|:info :read|:write|:cas value`.
fn parse_register(text: &str) -> Vec<Call<RegisterOp>> {
    let mut calls: Vec<Call<RegisterOp>> = Vec::new();
    let mut open: BTreeMap<&str, usize> = BTreeMap::new();
    let mut timed_out_reads = Vec::new();
    for (time, line) in text.lines().enumerate() {
        let Some((_, line)) = line.split_once("jepsen.util - ") else { continue };
        let words: Vec<&str> = line.split_whitespace().collect();
        let [process, kind, function, ref rest @ ..] = words[..] else { panic!("{line}") };
        let numbers: Vec<u64> = rest.iter().filter_map(|it| number(it)).collect();
        let (begin, end) = (time as u64, time as u64);
        if kind == ":invoke" {
            let op = match function {
                ":read" => RegisterOp::Read { saw: None },
                ":write" => RegisterOp::Write { value: numbers[0] },
                ":cas" => RegisterOp::Swap { from: numbers[0], to: numbers[1], matched: true },
                _ => panic!("{line}"),
            };
            assert_eq!(open.insert(process, calls.len()), None, "{line}");
            calls.push(Call { op, begin, end: None, hint: u64::MAX });
            continue;
        }
        let at = open.remove(process).expect("a call begins before it ends");
        match (kind, &mut calls[at].op) {
            (":ok", RegisterOp::Read { saw }) => *saw = numbers.first().copied(),
            (":ok", _) => {}
            (":fail", RegisterOp::Swap { matched, .. }) => *matched = false,
            (":fail", RegisterOp::Read { .. }) => timed_out_reads.push(at),
            (":info", _) => continue,
            _ => panic!("{line}"),
        }
        calls[at].end = Some(end);
    }
    for at in timed_out_reads.into_iter().rev() {
        calls.remove(at);
    }
    // Drop reads that never ended: they have no result to check.
    calls.retain(|call| call.end.is_some() || !matches!(call.op, RegisterOp::Read { .. }));
    calls
}

fn number(word: &str) -> Option<u64> {
    word.trim_matches(['[', ']']).parse().ok()
}

/// A string that can be set and extended.
struct Text;

#[derive(Clone, Debug, PartialEq)]
enum TextOp {
    Get { saw: String },
    Put { value: String },
    Append { value: String },
}

impl Model for Text {
    type State = String;
    type Op = TextOp;

    fn initial(&self) -> String {
        String::new()
    }

    fn step(&self, state: &String, op: &TextOp, next: &mut Vec<String>) {
        match op {
            TextOp::Get { saw } => next.extend((state == saw).then(|| state.clone())),
            TextOp::Put { value } => next.push(value.clone()),
            TextOp::Append { value } => next.push(format!("{state}{value}")),
        }
    }

    fn only_reads(&self, op: &TextOp) -> bool {
        matches!(op, TextOp::Get { .. })
    }
}

/// Searches the history of each key. Returns a failure, or the result with the most steps.
fn check_keys(text: &str) -> SearchResult {
    let results = parse_keys(text).into_values().map(|calls| search(&Text, &calls, STEPS_MAX));
    let is_failure = |it: &SearchResult| it.verdict != Verdict::Linearizable;
    results.max_by_key(|it| (is_failure(it), it.steps)).expect("a history has keys")
}

/// Parses lines of `{:process 9, :type :invoke, :f :append, :key "0", :value "x 9 0 y"}`.
fn parse_keys(text: &str) -> BTreeMap<String, Vec<Call<TextOp>>> {
    let mut keys: BTreeMap<String, Vec<Call<TextOp>>> = BTreeMap::new();
    let mut open: BTreeMap<&str, (String, usize)> = BTreeMap::new();
    for (time, line) in text.lines().enumerate() {
        let field = |name: &str| {
            let (_, rest) = line.split_once(&format!(":{name} ")).expect("every field is there");
            match rest.strip_prefix('"') {
                Some(rest) => rest.split('"').next().expect("a string"),
                None => rest.split([',', '}']).next().expect("a word"),
            }
        };
        let (process, kind, function) = (field("process"), field("type"), field("f"));
        let (key, value) = (field("key").to_owned(), field("value").to_owned());
        if kind == ":invoke" {
            let op = match function {
                ":get" => TextOp::Get { saw: String::new() },
                ":put" => TextOp::Put { value },
                ":append" => TextOp::Append { value },
                _ => panic!("{line}"),
            };
            let calls = keys.entry(key.clone()).or_default();
            assert_eq!(open.insert(process, (key, calls.len())), None, "{line}");
            calls.push(Call { op, begin: time as u64, end: None, hint: u64::MAX });
            continue;
        }
        assert_eq!(kind, ":ok", "{line}");
        let (key, at) = open.remove(process).expect("a call begins before it ends");
        let call = &mut keys.get_mut(&key).expect("an open call has a known key")[at];
        call.end = Some(time as u64);
        if let TextOp::Get { saw } = &mut call.op {
            *saw = value;
        }
    }
    keys
}
