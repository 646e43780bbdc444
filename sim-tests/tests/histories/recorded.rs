//! Reads histories that were recorded from real systems, in the formats of Porcupine's test data.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use sim_tests::internal::kv::linearizability::{Call, Model, SearchResult, Verdict, search};

use crate::STEPS_MAX;
use crate::register::{Register, RegisterOp};

/// Checks that every history in the folder gets its known verdict.
pub fn check(folder: &Path) {
    let mut wrong_verdicts = Vec::new();
    let mut longest_search = (0, String::new());
    let verdicts = known_verdicts(folder);
    assert!(50 < verdicts.len(), "too few histories have a known verdict");
    for (name, is_linearizable) in &verdicts {
        let text = fs::read_to_string(folder.join(name)).unwrap();
        let result = match name.ends_with(".log") {
            true => search(&Register, &parse_register_history(&text), STEPS_MAX),
            false => search_each_key(&text),
        };
        longest_search = longest_search.max((result.steps, name.clone()));
        let expected_verdict =
            if *is_linearizable { Verdict::Linearizable } else { Verdict::NotLinearizable };
        if result.verdict != expected_verdict {
            wrong_verdicts.push(format!("{name}: {expected_verdict:?} expected, found {result:?}"));
        }
    }
    assert!(wrong_verdicts.is_empty(), "{}", wrong_verdicts.join("\n"));
    println!(
        "{} histories; the hardest took {} steps: {}",
        verdicts.len(),
        longest_search.0,
        longest_search.1
    );
}

/// Whether each history is linearizable, according to `expected.json` or to its file name
/// (`-ok.txt`, `-bad.txt`).
fn known_verdicts(folder: &Path) -> BTreeMap<String, bool> {
    let json = fs::read_to_string(folder.join("expected.json")).unwrap_or_else(|error| {
        panic!("RECORDED_HISTORIES must name a folder with expected.json: {folder:?}: {error}")
    });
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

/// Parses a log of Jepsen (a tool that tests distributed systems). Its lines end in
/// `process :invoke|:ok|:fail|:info :read|:write|:cas value`. `:invoke` begins a call, `:ok` and
/// `:fail` end it, and `:info` means that its outcome is unknown. The line number serves as the
/// time.
fn parse_register_history(text: &str) -> Vec<Call<RegisterOp>> {
    let mut calls: Vec<Call<RegisterOp>> = Vec::new();
    let mut open_call_by_process: BTreeMap<&str, usize> = BTreeMap::new();
    let mut timed_out_reads = Vec::new();
    for (time, line) in text.lines().enumerate() {
        let Some((_, line)) = line.split_once("jepsen.util - ") else { continue };
        let words: Vec<&str> = line.split_whitespace().collect();
        let [process, kind, function, ref rest @ ..] = words[..] else { panic!("{line}") };
        let numbers: Vec<u64> = rest.iter().filter_map(|it| parse_number(it)).collect();
        let (begin, end) = (time as u64, time as u64);
        if kind == ":invoke" {
            let op = match function {
                ":read" => RegisterOp::Read { saw: None },
                ":write" => RegisterOp::Write { value: numbers[0] },
                ":cas" => {
                    RegisterOp::CompareAndSwap { from: numbers[0], to: numbers[1], matched: true }
                }
                _ => panic!("{line}"),
            };
            assert_eq!(open_call_by_process.insert(process, calls.len()), None, "{line}");
            calls.push(Call { op, begin, end: None, order_hint: u64::MAX });
            continue;
        }
        let call_index =
            open_call_by_process.remove(process).expect("a call begins before it ends");
        match (kind, &mut calls[call_index].op) {
            (":ok", RegisterOp::Read { saw }) => *saw = numbers.first().copied(),
            (":ok", _) => {}
            (":fail", RegisterOp::CompareAndSwap { matched, .. }) => *matched = false,
            (":fail", RegisterOp::Read { .. }) => timed_out_reads.push(call_index),
            (":info", _) => continue,
            _ => panic!("{line}"),
        }
        calls[call_index].end = Some(end);
    }
    for call_index in timed_out_reads.into_iter().rev() {
        calls.remove(call_index);
    }
    // Drop reads that never ended: they have no result to check.
    calls.retain(|call| call.end.is_some() || !matches!(call.op, RegisterOp::Read { .. }));
    calls
}

fn parse_number(word: &str) -> Option<u64> {
    word.trim_matches(['[', ']']).parse().ok()
}

/// A string that can be set and extended.
struct AppendableString;

#[derive(Clone, Debug, PartialEq)]
enum StringOp {
    Get { saw: String },
    Put { value: String },
    Append { value: String },
}

impl Model for AppendableString {
    type State = String;
    type Op = StringOp;

    fn initial(&self) -> String {
        String::new()
    }

    fn step(&self, state: &String, op: &StringOp, next_states: &mut Vec<String>) {
        match op {
            StringOp::Get { saw } => next_states.extend((state == saw).then(|| state.clone())),
            StringOp::Put { value } => next_states.push(value.clone()),
            StringOp::Append { value } => next_states.push(format!("{state}{value}")),
        }
    }

    fn is_read_only(&self, op: &StringOp) -> bool {
        matches!(op, StringOp::Get { .. })
    }
}

/// Searches the history of each key separately. Returns the result of a key that fails the check.
/// If all keys pass, returns the result that took the most steps.
fn search_each_key(text: &str) -> SearchResult {
    let results = parse_key_histories(text)
        .into_values()
        .map(|calls| search(&AppendableString, &calls, STEPS_MAX));
    let is_failure = |it: &SearchResult| it.verdict != Verdict::Linearizable;
    results.max_by_key(|it| (is_failure(it), it.steps)).expect("a history has keys")
}

/// Parses lines of `{:process 9, :type :invoke, :f :append, :key "0", :value "x 9 0 y"}`.
fn parse_key_histories(text: &str) -> BTreeMap<String, Vec<Call<StringOp>>> {
    let mut calls_by_key: BTreeMap<String, Vec<Call<StringOp>>> = BTreeMap::new();
    let mut open_call_by_process: BTreeMap<&str, (String, usize)> = BTreeMap::new();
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
                ":get" => StringOp::Get { saw: String::new() },
                ":put" => StringOp::Put { value },
                ":append" => StringOp::Append { value },
                _ => panic!("{line}"),
            };
            let calls = calls_by_key.entry(key.clone()).or_default();
            assert_eq!(open_call_by_process.insert(process, (key, calls.len())), None, "{line}");
            calls.push(Call { op, begin: time as u64, end: None, order_hint: u64::MAX });
            continue;
        }
        assert_eq!(kind, ":ok", "{line}");
        let (key, call_index) =
            open_call_by_process.remove(process).expect("a call begins before it ends");
        let call =
            &mut calls_by_key.get_mut(&key).expect("an open call has a known key")[call_index];
        call.end = Some(time as u64);
        if let StringOp::Get { saw } = &mut call.op {
            *saw = value;
        }
    }
    calls_by_key
}
