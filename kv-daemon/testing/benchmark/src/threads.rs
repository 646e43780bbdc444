//! How the processor time of a node is divided among its threads. No machine makes a node faster
//! than its busiest thread allows.

use std::collections::BTreeMap;
use std::fs;

/// The heading for [`cell`].
pub const COLUMN: &str = "busiest threads, %";

const THREADS_SHOWN: usize = 3;

/// For each thread id, the name and the nanoseconds of processor time so far.
pub struct ThreadTimes(BTreeMap<u32, (String, f64)>);

/// The names and percentages of the busiest threads, the highest first. Empty if they are unknown.
#[derive(Clone, Default)]
pub struct Shares(Vec<(String, f64)>);

impl ThreadTimes {
    pub fn of(pid: u32) -> Option<ThreadTimes> {
        let read = |entry: fs::DirEntry| {
            let text = |name| fs::read_to_string(entry.path().join(name)).ok();
            // `stat` counts in steps of 10 ms, which is too coarse for a light load.
            let nanoseconds = text("schedstat")?.split(' ').next()?.parse().ok()?;
            let id = entry.file_name().to_str()?.parse().ok()?;
            Some((id, (text("comm")?.trim_end().to_owned(), nanoseconds)))
        };
        let entries = fs::read_dir(format!("/proc/{pid}/task")).ok()?;
        let threads = BTreeMap::from_iter(entries.flatten().filter_map(read));
        (!threads.is_empty()).then_some(ThreadTimes(threads))
    }

    /// The name and the nanoseconds of each thread. Leaves out those that have ended in between.
    pub fn since(self, before: ThreadTimes) -> impl Iterator<Item = (String, f64)> {
        let earlier = move |id| before.0.get(&id).map_or(0.0, |it| it.1);
        self.0.into_iter().map(move |(id, (name, time))| (name, time - earlier(id)))
    }
}

/// The threads of several processes.
impl FromIterator<ThreadTimes> for ThreadTimes {
    fn from_iter<I: IntoIterator<Item = ThreadTimes>>(processes: I) -> ThreadTimes {
        ThreadTimes(processes.into_iter().flat_map(|it| it.0).collect())
    }
}

impl Shares {
    pub fn between(before: Option<ThreadTimes>, after: Option<ThreadTimes>) -> Shares {
        let Some((before, after)) = before.zip(after) else { return Shares::default() };
        let mut shares = Vec::from_iter(after.since(before).filter(|it| 0.0 < it.1));
        let total: f64 = shares.iter().map(|it| it.1).sum();
        shares.iter_mut().for_each(|it| it.1 *= 100.0 / total);
        shares.sort_by(|a, b| b.1.total_cmp(&a.1));
        shares.truncate(THREADS_SHOWN);
        Shares(shares)
    }
}

/// Shows the round whose highest share is the median.
pub fn cell<'a>(rounds: impl Iterator<Item = &'a Shares>) -> String {
    let mut rounds = Vec::from_iter(rounds.map(|it| &it.0).filter(|it| !it.is_empty()));
    rounds.sort_by(|a, b| a[0].1.total_cmp(&b[0].1));
    let Some(median) = rounds.get(rounds.len().saturating_sub(1) / 2) else {
        return crate::report::NO_VALUE.to_owned();
    };
    Vec::from_iter(median.iter().map(|(name, share)| format!("`{name}` {share:.0}"))).join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn times(threads: &[(u32, &str, f64)]) -> Option<ThreadTimes> {
        let threads = threads.iter().map(|&(id, name, time)| (id, (name.to_owned(), time)));
        Some(ThreadTimes(threads.collect()))
    }

    #[test]
    fn a_share_counts_only_the_time_in_between_and_threads_may_come_and_go() {
        let before = times(&[(1, "idle", 50.0), (2, "a", 5.0), (3, "ended", 5.0)]);
        let after = times(&[(1, "idle", 50.0), (2, "a", 8.0), (4, "a", 6.0)]);
        assert_eq!(cell([Shares::between(before, after)].iter()), "`a` 67, `a` 33");
    }

    #[test]
    fn the_median_of_the_known_rounds_is_shown() {
        let round =
            |time| Shares::between(times(&[]), times(&[(1, "a", time), (2, "b", 10.0 - time)]));
        let no_time = Shares::between(times(&[]), times(&[(1, "a", 0.0)]));
        let unknown = [no_time, Shares::between(None, None)];
        assert_eq!(cell(unknown.iter()), "n/a");
        assert_eq!(cell([9.0, 6.0, 7.0].map(round).iter().chain(&unknown)), "`a` 70, `b` 30");
    }
}
