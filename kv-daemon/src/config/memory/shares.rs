//! Divides one memory limit among everything that grows with the load. Each part of the node takes
//! its bound from here. Nothing here reads a file or a clock.

/// With a smaller quota, the other shares stay as they are for this limit, if the machine allows.
const LIMIT_BYTES_MIN: u64 = 512 << 20;

/// All in bytes. What the shares leave of the limit is for the program and the allocator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shares {
    /// What the machine or the cgroup allows.
    pub usable: u64,
    /// What the node plans with.
    pub limit: u64,
    /// Keys, values and leases: the quota.
    pub store: u64,
    pub history: u64,
    /// The log in memory. Messages to peers share its entries, and a snapshot that is being written
    /// pins no more values than these entries replace.
    pub log: u64,
    /// Old values that only backups, lists, checkpoints and downloads keep alive.
    pub pinned: u64,
    /// The answers that are saved for retries.
    pub answers: u64,
    /// Large request bodies.
    pub requests: u64,
    /// Large responses that clients have not read yet.
    pub responses: u64,
    /// The calls, watches and small messages of etcd's API.
    pub calls: u64,
    /// The cache of values in files, and as much again for values that were read for requests.
    pub values: u64,
    /// The quota for values in files, which is no memory. Without it they count towards `store`.
    pub disk: Option<u64>,
}

impl Shares {
    /// `quota` is the value of `--quota`.
    pub fn new(usable: u64, quota: Option<u64>) -> Shares {
        let store = quota.unwrap_or(usable / 2);
        let limit = (2 * store).max(LIMIT_BYTES_MIN).min(usable);
        Shares {
            usable,
            limit,
            store,
            history: store / 8,
            log: limit / 8,
            pinned: limit / 32,
            answers: (limit / 32).min(64 << 20),
            requests: limit / 16,
            responses: limit / 16,
            calls: (limit / 32).min(512 << 20),
            values: limit / 32,
            disk: None,
        }
    }

    /// With the value of `--history-bytes`. What it exceeds the default by is added to the limit.
    pub fn with_history(self, history: Option<u64>) -> Shares {
        let history = history.unwrap_or(self.history);
        let limit = self.limit.saturating_add(history.saturating_sub(self.history));
        Shares { history, limit: limit.min(self.usable), ..self }
    }

    /// The bound of each queue in front of the log: proposals, appends, and uncommitted entries.
    /// The largest value has to fit beside the other writes.
    pub fn queue(&self, value_bytes_max: u64) -> u64 {
        self.log / 2 + value_bytes_max
    }

    /// The bound of a file of the log, of which a start holds up to three in memory.
    pub fn segment(&self) -> u64 {
        self.log / 4
    }

    /// The buffers of a connection are in no share, so their number is limited.
    pub fn connections_max(&self) -> usize {
        usize::try_from(self.usable / (128 << 10)).unwrap_or(usize::MAX)
    }

    /// Whether a process of `resident_bytes` can take `bytes` more, and stay clear of being killed.
    pub fn has_headroom(&self, resident_bytes: u64, bytes: u64) -> bool {
        resident_bytes.saturating_add(bytes) <= self.usable - self.usable / 16
    }

    /// A warning for operators, if a full store would not fit.
    pub fn warning(&self) -> Option<String> {
        (self.usable / 2 < self.store).then(|| {
            format!(
                "--quota needs {} MiB of memory, but this node may use only {} MiB",
                (2 * self.store) >> 20,
                self.usable >> 20
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_docs_have_these_shares() {
        let sizing = include_str!("../../../../docs/sizing.md");
        let it = Shares::new(1 << 30, None);
        for (part, bytes) in [
            ("log", it.log),
            ("pinned", it.pinned),
            ("cache", it.values),
            ("answers", it.answers),
            ("requests", it.requests),
            ("responses", it.responses),
            ("calls", it.calls),
        ] {
            let cells = format!("| `{part}` | 1/{} |", it.limit / bytes);
            assert!(sizing.contains(&cells), "sizing.md lacks {cells}");
        }
        let limits = include_str!("../../../../docs/limits.md");
        assert!(limits.contains(&format!("in memory, and at least {} MiB", LIMIT_BYTES_MIN >> 20)));
    }

    #[test]
    fn the_shares_fit_into_the_limit() {
        for usable in [128 << 20, 512 << 20, 2 << 30, 1 << 40] {
            for quota in [None, Some(1 << 20), Some(usable / 2)] {
                let it = Shares::new(usable, quota);
                let state = it.store + it.history + it.log + it.pinned + it.answers;
                let total = state + it.requests + it.responses + it.calls + 2 * it.values;
                assert!(it.limit <= usable && total <= it.limit / 32 * 31, "{it:?}");
                assert_eq!(it.warning(), None);
            }
        }
    }

    #[test]
    fn a_quota_sets_the_limit_within_what_the_machine_has() {
        let with_quota = |quota| Shares::new(8 << 30, Some(quota));
        assert_eq!(with_quota(1 << 20).limit, 512 << 20);
        assert_eq!(with_quota(1 << 30).limit, 2 << 30);
        assert_eq!(with_quota(5 << 30).limit, 8 << 30);
        assert!(with_quota(5 << 30).warning().unwrap().contains("needs 10240 MiB"));
    }
}
