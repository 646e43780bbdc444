//! Decides what a cluster concludes from the URLs that the shard map has under its name: whether it
//! is that member or only a copy of it, and which URLs should be there after its nodes have changed.

use carp::shard_map::URLS_MAX;

/// Where one of those URLs leads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// It is the address of a node of this cluster.
    Node,
    /// It reaches this cluster in another way, such as through a load balancer.
    Alias,
    /// To a node that has left this cluster, or has another address now.
    FormerNode,
    /// To another cluster that serves under the same name.
    Rival,
    /// To a node of another cluster that cannot say its name, for lack of a leader.
    Stranger,
    /// To nothing that is known.
    Nothing,
}

/// Whether this cluster is the one that the shard map means.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Standing {
    /// The URLs have not been looked at.
    #[default]
    Unknown,
    /// It is.
    Original,
    /// It began with old data, and no URL leads to it so far.
    Unlisted,
    /// The original has answered. That it falls silent later proves nothing, unless an operator
    /// has pointed an alias here.
    Copy,
}

impl Target {
    /// Whether requests to the URL reach this cluster.
    pub fn leads_here(self) -> bool {
        matches!(self, Target::Node | Target::Alias)
    }
}

impl Standing {
    /// What is left of the standing when the map gets other URLs.
    #[must_use]
    pub fn with_new_urls(self, targets: &[Target]) -> Standing {
        match self {
            Standing::Original if targets.iter().any(|it| it.leads_here()) => self,
            _ => Standing::Unknown,
        }
    }

    /// The standing after a look at the URLs. `may_be_restored` is false if the cluster certainly
    /// did not begin with a backup or `kv recover`.
    #[must_use]
    pub fn after(self, targets: &[Target], may_be_restored: bool) -> Standing {
        let is_trusted = self == Standing::Original || !may_be_restored;
        let is_reached = targets.iter().any(|it| it.leads_here());
        let is_copy = match targets.contains(&Target::Rival) {
            true => self == Standing::Copy || !(is_trusted && is_reached),
            false => self == Standing::Copy && !targets.contains(&Target::Alias),
        };
        if is_copy {
            return Standing::Copy;
        }
        let has_moved = targets.contains(&Target::FormerNode);
        match is_trusted || is_reached || has_moved || targets.is_empty() {
            true => Standing::Original,
            false => Standing::Unlisted,
        }
    }
}

/// The URLs for the map after the nodes have changed. `unlisted_nodes` are the URLs of those that
/// the map does not name. They stay out if the operator has listed only aliases.
pub fn after_change(listed: &[(String, Target)], unlisted_nodes: Vec<String>) -> Vec<String> {
    let urls_to = |targets: &'static [Target]| {
        listed.iter().filter(|(_, it)| targets.contains(it)).map(|(url, _)| url.clone())
    };
    let has_only_aliases = 0 < urls_to(&[Target::Alias]).count()
        && urls_to(&[Target::Node, Target::FormerNode]).count() == 0;
    let added = unlisted_nodes.into_iter().filter(|_| !has_only_aliases);
    // A URL that leads nowhere from here may work for clients.
    let urls = urls_to(&[Target::Node, Target::Alias]).chain(added);
    urls.chain(urls_to(&[Target::Nothing, Target::Stranger])).take(URLS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::Standing::*;
    use super::Target::*;
    use super::*;

    #[test]
    fn a_restored_cluster_is_the_original_only_if_the_map_leads_to_it_alone() {
        let cases: [(Standing, &[Target], bool, Standing); 11] = [
            (Copy, &[Alias], false, Original),
            (Unknown, &[Node, Nothing], true, Original),
            (Unlisted, &[Alias], true, Original),
            (Unknown, &[FormerNode], true, Original),
            (Unknown, &[Nothing], true, Unlisted),
            (Unknown, &[Node, Rival], true, Copy),
            (Copy, &[Node, Nothing], true, Copy),
            (Unknown, &[Nothing], false, Original),
            (Unknown, &[Rival], false, Copy),
            (Original, &[Node, Rival], true, Original),
            (Original, &[Rival], true, Copy),
        ];
        for (before, targets, may_be_restored, after) in cases {
            assert_eq!(before.after(targets, may_be_restored), after, "{before:?} {targets:?}");
        }
        assert_eq!(Original.with_new_urls(&[Nothing]).after(&[Nothing], true), Unlisted);
    }

    #[test]
    fn urls_follow_the_nodes_and_keep_what_the_operator_chose() {
        let after = |targets: &[Target]| {
            let listed = Vec::from_iter(targets.iter().map(|it| (format!("{it:?}"), *it)));
            after_change(&listed, vec!["new".to_owned()]).join(" ")
        };
        assert_eq!(after(&[FormerNode, Nothing, Node, Alias]), "Node Alias new Nothing");
        assert_eq!(after(&[Alias, Nothing]), "Alias Nothing");
        assert_eq!(after(&[Nothing; URLS_MAX]), format!("new{}", " Nothing".repeat(URLS_MAX - 1)));
    }
}
