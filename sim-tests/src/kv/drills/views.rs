//! Opens every kind of view for a user at one member, however far that lags, and collects what they show.

use std::sync::Arc;

use bytes::Bytes;
use kv_api::json::history::UndoScope;
use kv_api::key_range::KeyRange;
use kv_api::keys::{EventId, LIST_ITEMS_MAX, ListQuery, ListResult, ListShape};
use kv_api::transaction::Query;
use kv_service::admin::token_gate::TokenGate;
use kv_service::call::readiness::{Purpose, Readiness};
use kv_service::call::view::Viewer;
use kv_service::store::shared::SharedStore;
use kv_service::watch::Watch;
use kv_service::watch::subscription::{Subscription, WatchOptions, WatchSource, WatchStep};
use raft_core::types::Time;

/// How many of the newest revisions are watched, summarized and planned for.
const REVISION_COUNT: u64 = 4;

pub(super) struct OnlyStore;

impl WatchSource for OnlyStore {}

/// Each view is opened for `range`, and then asked for all keys.
pub(super) fn visible_keys(viewer: &Viewer, store: &SharedStore, range: &KeyRange) -> Vec<Bytes> {
    let (everything, shape) = (KeyRange::default(), ListShape::Keys);
    let all = ListQuery { limit: LIST_ITEMS_MAX, shape, ..ListQuery::default() };
    let keys_of = |page: ListResult| page.items.into_iter().map(|(key, _)| key);
    let first_revision = store.revision().saturating_sub(REVISION_COUNT - 1);
    let mut keys = Vec::new();
    if let Ok(view) = viewer.view(store, range.clone()) {
        keys.extend(keys_of(view.list(&all)));
        assert_eq!(
            view.size_of(&everything).0,
            keys.len() as u64,
            "a view counts what it does not show"
        );
        keys.extend(view.list_folder(&all, b'#').items.into_iter().map(|(key, _)| key));
        keys.extend(
            view.query(Query { shape, ..Query::of(everything.clone()) })
                .into_iter()
                .flat_map(keys_of),
        );
        let stream = view.without_history().pin(&Arc::default(), |view| view);
        keys.extend(
            stream.with(|view| view.clone()).into_iter().flat_map(|view| keys_of(view.list(&all))),
        );
    }
    if let Ok(backup) = viewer.whole(store) {
        keys.extend(keys_of(backup.list(&all)));
    }
    for changes in [range.clone(), everything].into_iter().flat_map(|it| viewer.changes(store, it))
    {
        keys.extend(
            changes.summarize(None, REVISION_COUNT as usize).0.into_iter().map(|it| it.prefix),
        );
        for (plan, withheld) in (first_revision..=store.revision())
            .flat_map(|it| changes.plan_undo(&UndoScope::Revisions([it].into())))
        {
            assert!(changes.is_limited() || !withheld.has_hidden, "an undo hides readable keys");
            keys.extend(plan.batches.into_iter().flatten().map(|it| it.key));
            keys.extend(plan.left.into_iter().map(|(key, _)| key).chain(withheld.denied));
        }
    }
    let watch = Watch::starting_at(range.clone(), EventId { revision: first_revision, number: 0 });
    let mut watch = Subscription::new(
        viewer.clone(),
        Arc::new(OnlyStore),
        watch,
        WatchOptions::default(),
        Time(0),
    );
    if let Ok(WatchStep::Send(events)) = watch.step(Time(0), store, u64::MAX, |_| true) {
        keys.extend(events.into_iter().map(|it| it.key));
    }
    keys
}

/// Whether a client without a token gets a backup from a node that has a reason to doubt that its cluster is open.
pub(super) fn is_open_in_doubt(store: &SharedStore) -> bool {
    let doubts = [(true, TokenGate::Open), (false, TokenGate::Asking), (false, TokenGate::Closed)];
    doubts.into_iter().any(|(may_lack_rights, token_gate)| {
        let readiness = Readiness { may_lack_rights, token_gate, ..Readiness::default() };
        let is_let_in =
            [None, Some(store)].iter().any(|it| readiness.check(*it, Purpose::Entry).is_ok());
        // Another node may have let the client in, and left the keys to this one.
        (is_let_in || may_lack_rights)
            && Viewer { readiness, ..Viewer::default() }.whole(store).is_ok()
    })
}
