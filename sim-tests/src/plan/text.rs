//! Converts plans to and from text that people can read, edit and keep. A plan describes one
//! simulated run: its settings, faults and client operations. Each line is one JSON object.
//!
//! ```text
//! # Lines like this one are comments.
//! {"seed":7,"voters":3,"settings":{"heartbeat":"75ms"}}
//! {"at":"1.25s","fault":"crash","target":"leader","down":"500ms","after_disk_ops":3,"loss":"some"}
//! {"at":"3s","fault":"cut","links":{"around":"m2"},"lasts":"2s"}
//! {"at":"3.5s","client":0,"request":"put","key":4,"size":64,"timeout":"2s"}
//! ```
//!
//! The types [`Plan`], [`Fault`] and [`ClientOp`] define the field names; `serde` reads and writes
//! them. Lines without an `at` field hold settings. A missing setting has its default.

use std::fmt::{self, Display, Formatter};
use std::str::FromStr;
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::{CLUSTERS_MAX, ClientOp, Fault, MACHINES_MAX, Plan, Timed};

impl Display for Plan {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let settings = serde_json::to_value(self).map_err(|_| fmt::Error)?;
        let defaults = serde_json::to_value(Plan::default()).map_err(|_| fmt::Error)?;
        writeln!(f, "{}", without_defaults(settings, &defaults))?;
        self.faults.iter().try_for_each(|fault| write_timed(f, fault))?;
        self.ops.iter().try_for_each(|op| write_timed(f, op))
    }
}

/// Removes every field that has its default.
fn without_defaults(value: Value, defaults: &Value) -> Value {
    let (Value::Object(fields), Value::Object(defaults)) = (&value, defaults) else { return value };
    let changed = fields.iter().filter(|(name, value)| defaults.get(*name) != Some(value));
    let without_nested_defaults = |(name, value): (&String, &Value)| {
        let defaults = defaults.get(name).unwrap_or(&Value::Null);
        (name.clone(), without_defaults(value.clone(), defaults))
    };
    Value::Object(changed.map(without_nested_defaults).collect())
}

fn write_timed<T: Serialize>(f: &mut Formatter<'_>, timed: &Timed<T>) -> fmt::Result {
    let object = serde_json::to_string(&timed.what).map_err(|_| fmt::Error)?;
    // Skip the opening brace, so that `at` can be written as the first field.
    let fields_and_brace = &object[1..];
    writeln!(f, r#"{{"at":"{}",{fields_and_brace}"#, duration::DisplayDuration(timed.at))
}

impl FromStr for Plan {
    type Err = String;

    fn from_str(text: &str) -> Result<Plan, String> {
        let mut settings = Map::new();
        let (mut faults, mut ops) = (Vec::new(), Vec::new());
        for (line_index, line) in text.lines().enumerate() {
            let line = line.trim();
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            let error_with_line = |why: String| format!("line {}: {why}", line_index + 1);
            let mut fields: Map<String, Value> =
                serde_json::from_str(line).map_err(|why| error_with_line(why.to_string()))?;
            match fields.remove("at") {
                None => settings.extend(fields),
                Some(at) if fields.contains_key("fault") => {
                    faults.push(deserialize_timed::<Fault>(at, fields).map_err(error_with_line)?);
                }
                Some(at) => {
                    ops.push(deserialize_timed::<ClientOp>(at, fields).map_err(error_with_line)?)
                }
            }
        }
        let plan: Plan = deserialize_value(Value::Object(settings))?;
        if plan.values.is_some_and(|it| {
            !(1..=it.chunk_bytes).contains(&it.threshold_bytes) || 1 << 20 < it.chunk_bytes
        }) {
            return Err("a plan needs 1 <= threshold_bytes <= chunk_bytes <= 1 MiB".to_owned());
        }
        let is_cluster_size_valid = (1..=7).contains(&plan.voters) && plan.learners <= 2;
        let machine_count = u32::from(plan.clusters)
            * (u32::from(plan.voters) + u32::from(plan.learners) + u32::from(plan.spares));
        if !is_cluster_size_valid || !(1..=CLUSTERS_MAX).contains(&plan.clusters) {
            return Err(format!(
                "a plan needs 1 to {CLUSTERS_MAX} clusters of 1 to 7 voters and 0 to 2 learners"
            ));
        }
        if u32::from(MACHINES_MAX) < machine_count {
            return Err(format!(
                "a plan allows at most {MACHINES_MAX} machines, not {machine_count}"
            ));
        }
        if !(4..=8).contains(&plan.moves.slot_bits) || plan.moves.slots_per_move == 0 {
            return Err("a plan needs 4 to 8 slot bits and at least one slot per move".to_owned());
        }
        Ok(Plan { faults, ops, ..plan })
    }
}

fn deserialize_timed<T: DeserializeOwned>(
    at: Value,
    fields: Map<String, Value>,
) -> Result<Timed<T>, String> {
    let at = duration::deserialize(at).map_err(|why| why.to_string())?;
    Ok(Timed { at, what: deserialize_value(Value::Object(fields))? })
}

fn deserialize_value<T: DeserializeOwned>(value: Value) -> Result<T, String> {
    T::deserialize(value).map_err(|why| why.to_string())
}

/// Formats a fault for the transcript (the readable log of a run), for example
/// `crash target=leader down=500ms after_disk_ops=3 loss=some`.
impl Display for Fault {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let text = serde_json::to_string(self).map_err(|_| fmt::Error)?;
        let text = text.trim_start_matches(r#"{"fault":"#).strip_suffix('}').unwrap_or_default();
        text.chars().filter(|it| *it != '"').try_for_each(|it| match it {
            ':' => f.write_str("="),
            ',' => f.write_str(" "),
            '{' | '[' => f.write_str("("),
            '}' | ']' => f.write_str(")"),
            other => write!(f, "{other}"),
        })
    }
}

/// Durations as people write them, without rounding: `75ms`, `1.25s`, `3us`.
pub(super) mod duration {
    use super::*;
    use serde::{Deserializer, Serializer};

    const NANOS_PER_UNIT: [(&str, u64); 4] =
        [("s", 1_000_000_000), ("ms", 1_000_000), ("us", 1_000), ("ns", 1)];

    pub(in crate::plan) fn serialize<S: Serializer>(
        value: &Duration,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&DisplayDuration(*value))
    }

    pub(in crate::plan) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Duration, D::Error> {
        let word = String::deserialize(deserializer)?;
        let error = || {
            serde::de::Error::custom(format!("{word:?} is not a duration such as 75ms or 1.25s"))
        };
        parse(&word).ok_or_else(error)
    }

    /// Formats a duration in the largest unit that gives a number of at least 1.
    pub(in crate::plan) struct DisplayDuration(pub(in crate::plan) Duration);

    impl Display for DisplayDuration {
        fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
            let nanos = self.0.as_nanos() as u64;
            let Some((unit_name, unit_nanos)) =
                NANOS_PER_UNIT.iter().find(|(_, unit)| *unit <= nanos)
            else {
                return f.write_str("0s");
            };
            write!(f, "{}", nanos / unit_nanos)?;
            if !nanos.is_multiple_of(*unit_nanos) {
                let digits =
                    format!("{:0width$}", nanos % unit_nanos, width = unit_nanos.ilog10() as usize);
                write!(f, ".{}", digits.trim_end_matches('0'))?;
            }
            f.write_str(unit_name)
        }
    }

    pub(super) fn parse(word: &str) -> Option<Duration> {
        let (number, unit_name) = word.split_at(word.find(|it: char| it.is_ascii_alphabetic())?);
        let (_, unit_nanos) = NANOS_PER_UNIT.iter().find(|(it, _)| *it == unit_name)?;
        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        let mut nanos = whole.parse::<u64>().ok()?.checked_mul(*unit_nanos)?;
        let mut digit_nanos = *unit_nanos;
        for digit in fraction.chars() {
            digit_nanos /= 10;
            nanos = nanos.checked_add(digit_nanos * u64::from(digit.to_digit(10)?))?;
        }
        Some(Duration::from_nanos(nanos))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_exact() {
        for nanos in [0, 1, 999, 1_000, 1_001, 75_000_000, 1_250_000_000, 61_000_000_007] {
            let value = Duration::from_nanos(nanos);
            let text = duration::DisplayDuration(value).to_string();
            assert_eq!(duration::parse(&text), Some(value), "{text}");
        }
        assert_eq!(
            duration::DisplayDuration(Duration::from_micros(1_250_000)).to_string(),
            "1.25s"
        );
        assert!(["12", "ms", "1.x5s", "3 h"].iter().all(|it| duration::parse(it).is_none()));
    }

    #[test]
    fn generated_plans_survive_a_round_trip() {
        for seed in 0..300 {
            let plan = crate::plan::generate_for_service(seed);
            let parsed: Plan =
                plan.to_string().parse().unwrap_or_else(|why| panic!("{seed}: {why}"));
            assert!(parsed == plan, "seed {seed}: the parsed plan differs");
        }
    }

    #[test]
    fn upgrades_survive_a_round_trip() {
        for line in [
            r#"{"levels":{"rises_at_once":true}}"#,
            r#"{"at":"1s","fault":"finish-upgrade","target":"m1"}"#,
            r#"{"at":"1s","fault":"triggered","target":"m1","moment":"preparing-level","lasts":"2s","effect":{"rot":"flip"}}"#,
        ] {
            assert_eq!(line.parse::<Plan>().unwrap().to_string().lines().last(), Some(line));
        }
        let error = r#"{"at":"1s","fault":"finish-upgrade"}"#.parse::<Plan>().unwrap_err();
        assert_eq!(error, "line 1: missing field `target`");
    }

    /// The cases include faults that `generate` never produces.
    #[test]
    fn every_kind_of_fault_survives_a_round_trip() {
        let lines = [
            r#""fault":"triggered","target":"m2","moment":"just-elected","lasts":"2s","effect":{"rot":"flip"}"#,
            r#""fault":"wrong-file","target":"leader","file":"wal","origin":{"machine":"m3"},"lasts":"2s""#,
            r#""fault":"wrong-file","target":{"follower":1},"file":"meta","origin":"another-cluster","lasts":"2s""#,
            r#""fault":"wrong-peer-list","target":{"leader-of":"cluster2"},"error":"alias","lasts":"2s""#,
            r#""fault":"cut","links":{"split":["m1","m3"]},"lasts":"2s","flaps":"10ms""#,
            r#""fault":"cut","links":{"from":["m1","m3"]},"lasts":"2s","flaps":"0s""#,
            r#""fault":"slow-disk","target":"m1","by":"1ms","lasts":"2s""#,
            r#""fault":"membership","target":"m2","change":"join-as-reader""#,
            r#""fault":"shard-map","change":{"weight":["cluster2",3]}"#,
        ];
        for line in lines {
            let line = format!(r#"{{"at":"1s",{line}}}"#);
            let plan: Plan = line.parse().unwrap_or_else(|why| panic!("{line}: {why}"));
            assert_eq!(plan.to_string().lines().last(), Some(&*line));
        }
    }

    #[test]
    fn a_fault_is_displayed_without_json_syntax() {
        let line =
            r#"{"at":"1s","fault":"cut","links":{"around":"m1"},"lasts":"2s","flaps":"1ms"}"#;
        let plan: Plan = line.parse().expect("a plan");
        let text = plan.faults[0].what.to_string();
        assert_eq!(text, "cut links=(around=m1) lasts=2s flaps=1ms");
    }

    /// A clock drift of -1,000,000 parts per million would stop the clock, and cause a division by
    /// zero.
    #[test]
    fn a_drift_outside_its_range_is_refused() {
        let validation_error =
            |line: &str| line.parse::<Plan>().expect("a plan").validation_error();
        let expected = Some("a drift of -1000000 ppm; -100000 to 100000 are allowed".to_owned());
        assert_eq!(validation_error(r#"{"drift_ppm":[0,-1000000]}"#), expected);
        let line = r#"{"at":"1s","fault":"drift","target":"leader","ppm":-1000000}"#;
        assert_eq!(validation_error(line), expected);
        assert_eq!(validation_error(r#"{"drift_ppm":[100000,-100000]}"#), None);
    }

    #[test]
    fn missing_machines_and_clusters_are_refused() {
        let validation_error = |line: &str| {
            let line = format!(r#"{{"at":"1s",{line}}}"#);
            line.parse::<Plan>().expect("a plan").validation_error().expect("an invalid plan")
        };
        assert_eq!(
            validation_error(r#""fault":"reset","target":{"leader-of":"cluster2"}"#),
            "there is no cluster2: reset target=(leader-of=cluster2) at 1s"
        );
        assert_eq!(
            validation_error(r#""fault":"transfer","to":"m4""#),
            "there is no m4: transfer target=leader to=m4 at 1s"
        );
        assert_eq!(
            validation_error(
                r#""client":0,"request":"get","key":1,"size":1,"timeout":"1s","via":"m4""#
            ),
            "there is no m4: client 0 uses it at 1s"
        );
    }

    #[test]
    fn errors_name_the_line_and_the_unknown_word() {
        let parse_error = |text: &str| text.parse::<Plan>().expect_err("an invalid plan");
        let variant_error =
            parse_error("{\"voters\":3}\n{\"at\":\"1s\",\"fault\":\"explode\",\"target\":\"m1\"}");
        assert!(variant_error.starts_with("line 2: unknown variant `explode`"), "{variant_error}");
        let field_error = parse_error(r#"{"at":"1s","fault":"reset","target":"m1","lasts":"1s"}"#);
        assert!(field_error.contains("unknown field `lasts`"), "{field_error}");
        assert!(parse_error(r#"{"speed":3}"#).contains("unknown field `speed`"));
        assert!(
            parse_error(r#"{"at":"1x","fault":"reset","target":"m1"}"#).contains("not a duration")
        );
        assert!(parse_error(r#"{"voters":8}"#).contains("1 to 7"));
        assert!(parse_error(r#"{"voters":5,"clusters":3}"#).contains("12 machines"));
        assert!(parse_error(r#"{"moves":{"slots_per_move":0}}"#).contains("one slot per move"));
    }
}
