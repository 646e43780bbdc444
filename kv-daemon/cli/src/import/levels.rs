//! Warns of each cluster that cannot guard a write against a new time to live.

use std::collections::BTreeSet;

use carp::ClusterName;
use kv_client::internal::level_of;
use kv_service::internal::TTL_GUARD_LEVEL;

use crate::session::Session;

/// The clusters that have been asked. A store without a shard map is one cluster without a name.
#[derive(Default)]
pub struct Levels(BTreeSet<Option<ClusterName>>);

impl Levels {
    /// Asks each cluster once. The import does not depend on the answer, so an error is ignored.
    pub async fn check(&mut self, session: &Session, cluster: Option<&ClusterName>) {
        if self.0.insert(cluster.cloned())
            && level_of(&session.client, cluster).await.is_ok_and(|it| it < TTL_GUARD_LEVEL)
        {
            let name = cluster.map_or("the cluster".to_owned(), |it| format!("cluster {it}"));
            session.print_warning(format!(
                "{name} is below level {TTL_GUARD_LEVEL}, so a key that gets a time to live during the \
                 import may not be spared: stop what sets them, or finish the upgrade first"
            ));
        }
    }
}
