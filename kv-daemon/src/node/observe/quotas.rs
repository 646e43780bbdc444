//! The problems of the store's limits and quotas.

use std::cmp::Reverse;

use kv_service::quota::report::{
    holder_of_quota, holder_of_unclaimed_room, reached_limits, use_of_unclaimed_room,
};
use kv_service::rights::Principal;
use kv_service::store::prefix_usage::{PrefixQuota, prefix_quotas};

use super::problems::{Code, Problem, WARN_PERCENT};
use crate::node::KvNode;

const NAMED_PREFIXES_MAX: usize = 10;

pub fn limits_of_store(node: &KvNode) -> Vec<Problem> {
    let Some(store) = node.raft().map(|it| it.store.view()) else { return Vec::new() };
    let file = node.tokens.as_ref().map(|it| it.get());
    let tokens =
        Vec::from_iter(file.iter().flat_map(|it| it.lines()).cloned().map(Principal::Declared));
    let quota = node.quota.first_from(WARN_PERCENT).map(|(usage, meter)| {
        Problem::with_holder(Code::Quota, usage, holder_of_quota(meter, &store, &tokens))
    });
    let unclaimed = node.quota.meters().filter_map(|(flag, meter)| {
        let (used, limit) = use_of_unclaimed_room(meter, &store)?;
        let percent = Some(percent(used, limit)).filter(|it| WARN_PERCENT <= *it)?;
        let message = format!(
            "leases, locks and other keys use {percent} % of the {limit} bytes that the quotas for \
             prefixes leave of {flag}"
        );
        let holder = holder_of_unclaimed_room(meter, &store, &tokens);
        Some(Problem::with_holder(Code::Quota, message, holder))
    });
    let reached = reached_limits(&store, node.shares.answers, &tokens).into_iter();
    let reached = reached.map(|(limit, who)| Problem::with_holder(Code::Limit, limit, who));
    reached.chain(unclaimed).chain(quota).collect()
}

pub fn all(node: &KvNode) -> Vec<PrefixQuota> {
    node.raft().map(|it| prefix_quotas(&it.store)).unwrap_or_default()
}

/// The fullest first.
pub fn nearly_full(mut quotas: Vec<PrefixQuota>) -> Vec<PrefixQuota> {
    quotas.retain(|it| WARN_PERCENT <= percent(it.used, it.limit));
    quotas.sort_by_key(|it| Reverse(percent(it.used, it.limit)));
    quotas
}

/// A message for each of the fullest prefixes that are `visible`, and one for all others.
pub fn full_prefixes(all: Vec<PrefixQuota>, visible: Vec<PrefixQuota>) -> Vec<String> {
    let (mut others, mut messages) = (nearly_full(all), Vec::new());
    for quota in nearly_full(visible).into_iter().take(NAMED_PREFIXES_MAX) {
        let PrefixQuota { prefix, used, limit, .. } = quota;
        others.retain(|it| it.prefix != prefix);
        messages.push(format!(
            "a prefix uses {} % of its quota: \"{}\", with {used} of {limit} bytes",
            percent(used, limit),
            prefix.escape_ascii()
        ));
    }
    if let Some(highest) = others.first().map(|it| percent(it.used, it.limit)) {
        messages.push(match (others.len(), messages.is_empty()) {
            (1, true) => format!("a prefix uses {highest} % of its quota"),
            (1, false) => format!("another prefix uses {highest} % of its quota"),
            (count, true) => format!("{count} prefixes use up to {highest} % of their quotas"),
            (count, false) => {
                format!("{count} more prefixes use up to {highest} % of their quotas")
            }
        });
    }
    messages
}

fn percent(used: u64, limit: u64) -> u64 {
    used.saturating_mul(100) / limit.max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_nearly_full_prefix_is_named_to_those_who_may_read_it() {
        let quota = |prefix: &str, used| PrefixQuota {
            key_overhead: 120,
            prefix: prefix.to_owned().into(),
            used,
            limit: 1000,
        };
        let mut all = Vec::from_iter((0..10).map(|it| quota(&format!("other{it}/"), 900)));
        all.extend([quota("shop/", 910), quota("pay/", 1000), quota("web/", 10)]);
        let named = full_prefixes(all.clone(), all.clone());
        assert!(named[0].contains("\"pay/\"") && named[1].contains("\"shop/\""), "{named:?}");
        assert_eq!(named[10..], ["2 more prefixes use up to 90 % of their quotas"]);
        let own = r#"a prefix uses 91 % of its quota: "shop/", with 910 of 1000 bytes"#;
        let others = "11 more prefixes use up to 100 % of their quotas";
        assert_eq!(full_prefixes(all, vec![quota("shop/", 910)]), [own, others]);
    }
}
