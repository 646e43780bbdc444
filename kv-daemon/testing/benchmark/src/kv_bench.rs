//! Runs `kv bench` against one node, and reads its report.

use std::time::Duration;

use serde_json::{Value, json};

use crate::cluster::Node;
use crate::programs::{command, output_of};
use crate::report::Failures;
use crate::{Result, Run, load};

/// What `kv bench` says instead of a report, for example if an election outlasts its run.
const NO_SUCCESS: &str = "no request succeeded";

/// A figure that is unknown is NaN.
pub struct Report {
    json: Value,
    is_read: bool,
}

/// Only reads or only writes, for `span`. `flags` are separated by spaces.
pub async fn run(
    run: &Run,
    node: &Node,
    is_read: bool,
    span: Duration,
    flags: &str,
) -> Result<Report> {
    let mut kv = command(&run.programs.kv);
    kv.args(["-s", &node.url.to_string(), "--timeout", &format!("{:?}", load::REQUEST_TIMEOUT)]);
    kv.args(["bench", "--json", "--no-fill"]).args(flags.split(' '));
    kv.args(run.programs.has_overwrite_flag.then_some("--overwrite"));
    kv.args(["--read-ratio", if is_read { "1" } else { "0" }]);
    kv.args(["--seconds", &span.as_secs_f64().to_string()]);
    let json = match output_of(kv).await {
        Ok(output) => serde_json::from_str(&output)?,
        Err(error) => {
            // The message goes on like this: `: timeout (3), no-leader (1)`.
            let message = error.to_string();
            let kinds = message.split_once(NO_SUCCESS).ok_or(error)?.1;
            let counts = kinds.split(['(', ')']).filter_map(|it| it.parse::<u64>().ok());
            json!({"errors": {NO_SUCCESS: counts.sum::<u64>().max(1)}})
        }
    };
    Ok(Report { json, is_read })
}

impl Report {
    /// A figure of the successful requests.
    pub fn number(&self, name: &str) -> f64 {
        self.json[if self.is_read { "reads" } else { "writes" }][name].as_f64().unwrap_or(f64::NAN)
    }

    /// The time until the last answer.
    pub fn seconds(&self) -> f64 {
        self.json["seconds"].as_f64().unwrap_or(f64::NAN)
    }

    /// Adds the failed requests to `failures`, and returns their number.
    pub fn count_failures(&self, who: &str, failures: &mut Failures) -> Result<u64> {
        let errors =
            self.json["errors"].as_object().ok_or("`kv bench` does not report its errors")?;
        let (missing, mut total) = (("the value is missing", &self.json["missing"]), 0);
        for (why, count) in errors.iter().map(|(why, count)| (why.as_str(), count)).chain([missing])
        {
            if let Some(count @ 1..) = count.as_u64() {
                failures.add(who, why, count);
                total += count;
            }
        }
        Ok(total)
    }
}
