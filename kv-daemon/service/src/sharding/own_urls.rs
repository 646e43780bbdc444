//! Which URLs the shard map should have for a cluster after its nodes have changed.

use carp::shard_map::URLS_MAX;

/// Whether two URLs have the same host and port.
pub fn is_same_address(first: &str, second: &str) -> bool {
    let address = |url: &str| {
        let rest = url.split_once("://").map_or(url, |it| it.1).trim_end_matches('/');
        rest.to_ascii_lowercase().replace("localhost:", "127.0.0.1:")
    };
    address(first) == address(second)
}

pub(super) fn is_among<'a>(url: &str, urls: impl IntoIterator<Item = &'a String>) -> bool {
    urls.into_iter().any(|it| is_same_address(url, it))
}

/// `former` are the URLs that nodes have had. Any other URL is the operator's choice, such as a load balancer, and
/// stays. If the map has only those, no node is added.
pub(super) fn after_change(listed: &[String], nodes: &[String], former: &[String]) -> Vec<String> {
    let has_nodes = listed.iter().any(|it| is_among(it, nodes.iter().chain(former)));
    let kept = listed.iter().filter(|it| is_among(it, nodes) || !is_among(it, former));
    let added = nodes.iter().filter(|it| has_nodes && !is_among(it, listed));
    kept.chain(added).take(URLS_MAX).cloned().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_follow_the_nodes_and_keep_what_the_operator_chose() {
        let list = |text: &str| Vec::from_iter(text.split(' ').map(str::to_owned));
        let after = |listed| after_change(&list(listed), &list("node new"), &list("former node"));
        assert_eq!(after("former proxy http://NODE/"), list("proxy http://NODE/ new"));
        assert_eq!(after("proxy"), list("proxy"));
        assert_eq!(after("former a b c d e f g"), list("a b c d e f g node"));
    }
}
