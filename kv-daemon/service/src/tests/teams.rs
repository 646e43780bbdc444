//! A team within its quota is not refused because another one leaks.

use kv_api::failure::{Denial, Reason};
use kv_api::json::rights::Modes;
use kv_api::keys::Expiry;
use kv_api::transaction::{KeyOrRange, Operation};
use proptest::collection::vec;
use raft_core::proposals::{Outcome, UnknownOutcomeCause};
use raft_core::state_machine::StateMachine;
use raft_core::types::{Index, Time};

use super::files::store_with;
use super::quota::step_as_leader;
use super::snapshot::{collect_pieces, restore};
use super::*;
use crate::call::rights::with_user;
use crate::call::view::Viewer;
use crate::call::{Call, Input, Limits, Step};
use crate::quota::Meter;
use crate::quota::report::{holder_of_unclaimed_room, use_of_unclaimed_room};
use crate::request::LeaseAction;
use crate::rights::{Change, Principal, Proof, RightsCommand};
use crate::store::command::CommandRules;
use crate::store::files::Layout;
use crate::store::level::{LEVEL_MAX, encode_raise};
use crate::store::prefix_usage::prefix_quotas;
use crate::store::shared::SharedStore;
use crate::upload::StreamedPut;
use crate::upload::streamed::can_stream;

const LAYOUT: Layout = Layout { threshold_bytes: 1024, chunk_bytes: 2048 };
const QUOTA: u64 = 256 << 10;
const RESERVE: u64 = QUOTA / 32;

#[derive(Debug, PartialEq)]
enum Decision {
    Admitted,
    Waits,
    Refused,
}

struct Cluster {
    store: SharedStore,
    meter: Meter,
    has_disk_quota: bool,
    upload_count: u64,
}

fn user(name: &str) -> Principal {
    Principal::user(name, Proof::Certificate, false)
}

fn grant() -> Request {
    let action = LeaseAction::Grant { id: 0, ttl_ms: 5000 };
    Request::Lease { action, key: None, idempotency_key: None }
}

fn sized(key: &str, length: u64) -> Request {
    put(key, &"v".repeat(length as usize))
}

fn expire(key: &str, expiry: Expiry) -> Operation {
    Operation::Expire { key: bytes(key), expiry }
}

fn with_ttl(key: &str) -> Request {
    let put = Operation::Put { key: bytes(key), value: Bytes::new() };
    let then = vec![put, expire(key, Expiry::After { ttl_ms: 5000 })];
    Command { then, ..Command::default() }.into_request()
}

impl Cluster {
    /// Each team may write `NAME/` and `locks/NAME/`. Its quota is in percent; 0 is none.
    fn new(level: u32, teams: &[(&str, u64)]) -> Cluster {
        let mut store = store_with(Some(LAYOUT));
        store.apply(Default::default(), &encode_raise(level));
        let mut changes = vec![Change::EnsureRoot, Change::Enable([0; 32])];
        for &(name, percent) in teams {
            let role = || name.to_owned();
            changes.extend([Change::AddRole(role()), Change::AddUser(role())]);
            changes.push(Change::GrantRole { user: role(), role: role() });
            changes.extend([format!("{name}/"), format!("locks/{name}/")].map(|it| {
                let range = KeyRange::with_prefix(it.as_bytes());
                Change::Grant { role: role(), range, modes: Modes::BOTH, replaces: false }
            }));
            let (prefix, limit) = (format!("{name}/").into(), QUOTA * percent / 100);
            changes.extend((percent != 0).then_some(Change::SetQuota { prefix, limit }));
        }
        store.apply(Default::default(), &RightsCommand::Change(changes).encode());
        assert!(store.view().rights().is_enabled);
        Cluster { store, meter: Meter::new(QUOTA), has_disk_quota: false, upload_count: 0 }
    }

    /// The next leader has its state from a snapshot.
    fn change_leader(&mut self) {
        let (usage, pieces) =
            (self.store.view().prefix_usage, collect_pieces(self.store.snapshot()));
        restore(&mut self.store, &pieces).unwrap();
        assert_eq!(self.store.view().prefix_usage, usage);
        let disk = self.has_disk_quota.then_some(QUOTA);
        self.meter = disk.into_iter().fold(Meter::new(QUOTA), Meter::with_disk_quota);
        self.measure();
    }

    /// As a node does from time to time.
    fn measure(&self) {
        for meter in [&self.meter].into_iter().chain(self.meter.disk()) {
            meter.set_used_bytes(meter.measure(&self.store));
        }
    }

    /// The request comes through a follower.
    fn begin(&self, name: &str, request: &Request) -> (Step, Call) {
        let (user, request) = user(name).enclose(request, &self.store).open();
        let mut call = with_user(Call::new(request, Time::NEVER, 0, Limits::default()), user);
        let mut step = |input| step_as_leader(&self.store, &self.meter, &mut call, input);
        let step = match step(Input::Begin) {
            Step::ReadBarrier => step(Input::ReadBarrier(Ok(Index(1)))),
            step => step,
        };
        (step, call)
    }

    fn end(&mut self, (step, mut call): (Step, Call)) -> Decision {
        match step {
            Step::Propose(command) => {
                let reply = self.store.apply(Default::default(), &command);
                let outcome = Outcome::Applied { at: Default::default(), reply };
                step_as_leader(&self.store, &self.meter, &mut call, Input::Proposed(outcome));
                self.measure();
                Decision::Admitted
            }
            Step::WaitToRetry { .. } => Decision::Waits,
            Step::Answer(Err(_)) => Decision::Refused,
            step => panic!("{step:?}"),
        }
    }

    fn write(&mut self, name: &str, request: &Request) -> Decision {
        self.end(self.begin(name, request))
    }

    /// Sends requests until one is not admitted, and returns how many were.
    fn leak(&mut self, name: &str, request: impl Fn(u64) -> Request) -> u64 {
        let first = self.store.revision();
        let admitted = (first..first + 5000).map(|it| self.write(name, &request(it)));
        admitted.take_while(|it| *it == Decision::Admitted).count() as u64
    }

    /// The requests of a streamed put.
    fn upload(&mut self, key: &str, part_count: u64) -> Vec<Request> {
        self.upload_count += 1;
        let mut put = StreamedPut::begin(put(key, ""), None, LAYOUT, self.upload_count).unwrap();
        let mut requests =
            Vec::from_iter((0..part_count).map(|_| put.stage(&vec![1; 8192].into())));
        requests.push(put.finish());
        requests
    }

    fn used(&self, name: &str) -> (u64, u64) {
        let prefix = format!("{name}/");
        let quota = prefix_quotas(&self.store).into_iter().find(|it| it.prefix == prefix).unwrap();
        (quota.used, quota.limit)
    }

    /// Takes a lock, and returns whether that works.
    fn lock(&mut self, name: &str) -> bool {
        let key = format!("locks/{name}/{}", self.store.revision());
        [grant(), put(&key, "")].iter().all(|it| self.write(name, it) == Decision::Admitted)
    }

    fn check_that_it_can_fill_its_quota(&mut self, name: &str) {
        for length in [5000, 0] {
            self.leak(name, |it| sized(&format!("{name}/{it}"), length));
        }
        let (used, limit) = self.used(name);
        assert!(limit < used + 220, "{name} gets only {used} of {limit} bytes");
    }
}

type Leak = fn(u64) -> Request;

const LEAKS: [Leak; 4] = [
    |_| grant(),
    |it| put(&format!("locks/pay/{it}"), ""),
    |it| sized(&format!("locks/pay/{it}"), 3000),
    |it| with_ttl(&format!("locks/pay/{it}")),
];

#[test]
fn the_team_with_most_of_the_data_notices_no_leak() {
    for leak in LEAKS {
        let mut cluster = Cluster::new(LEVEL_MAX, &[("shop", 80), ("pay", 10)]);
        cluster.write("shop", &sized("shop/old", QUOTA * 56 / 100));
        let leaked_from = cluster.store.view().used_bytes();
        cluster.leak("pay", leak);
        let leaked = cluster.store.view().used_bytes() - leaked_from;
        assert!((QUOTA / 11 - 3000..=QUOTA / 10 + RESERVE / 2).contains(&leaked), "{leaked}");
        cluster.check_that_it_can_fill_its_quota("pay");
        assert!(cluster.lock("shop"));
        cluster.check_that_it_can_fill_its_quota("shop");
    }
}

#[test]
fn the_team_that_leaks_leases_is_named_and_not_the_largest_one() {
    let mut cluster = Cluster::new(LEVEL_MAX, &[("shop", 80), ("pay", 10)]);
    cluster.write("shop", &sized("shop/old", QUOTA * 70 / 100));
    cluster.leak("pay", |_| grant());
    cluster.change_leader();
    let holder = holder_of_unclaimed_room(&cluster.meter, &cluster.store.view(), &[]).unwrap();
    assert!(holder.ends_with("kv lease revoke --user pay"), "{holder}");
}

#[test]
fn a_new_leader_gives_a_leak_no_further_share() {
    for leak in LEAKS {
        let mut cluster = Cluster::new(LEVEL_MAX, &[("shop", 45), ("pay", 45)]);
        ["shop", "pay"].iter().for_each(|it| cluster.check_that_it_can_fill_its_quota(it));
        cluster.write("root", &sized("config", QUOTA / 12));
        assert_ne!(cluster.leak("pay", leak), 0);
        for _ in 0..6 {
            cluster.change_leader();
            assert_eq!(cluster.leak("pay", leak), 0);
        }
        assert!(cluster.lock("shop"));
    }
}

#[test]
fn a_team_with_many_locks_takes_more_beside_a_larger_leak() {
    let mut cluster = Cluster::new(LEVEL_MAX, &[("shop", 40), ("pay", 40)]);
    assert!((0..40).all(|_| cluster.lock("shop")));
    cluster.leak("pay", |_| grant());
    assert!((0..9).all(|_| cluster.lock("shop")));
}

#[test]
fn grants_that_are_under_way_do_not_count_on_the_same_room() {
    let mut cluster = Cluster::new(LEVEL_MAX, &[("shop", 45), ("pay", 45)]);
    let calls = Vec::from_iter((0..1000).map(|_| cluster.begin("pay", &grant())));
    calls.into_iter().for_each(|it| _ = cluster.end(it));
    assert!(cluster.store.view().used_bytes() <= QUOTA / 10 + RESERVE / 2);
}

#[test]
fn writes_that_time_out_in_the_log_keep_their_room() {
    for request in [|it| sized(&format!("pay/{it}"), 5000), |_| grant()] as [Leak; 2] {
        let mut cluster = Cluster::new(LEVEL_MAX, &[("shop", 80), ("pay", 10)]);
        let mut log = Vec::new();
        for number in 0..500 {
            let (Step::Propose(command), mut call) = cluster.begin("pay", &request(number)) else {
                continue;
            };
            log.push(command);
            let timeout = Input::Proposed(Outcome::Unknown(UnknownOutcomeCause::Deadline));
            step_as_leader(&cluster.store, &cluster.meter, &mut call, timeout);
        }
        log.iter().for_each(|it| _ = cluster.store.apply(Default::default(), it));
        assert!(cluster.store.view().used_bytes() <= QUOTA / 10 + RESERVE / 2);
    }
}

#[test]
fn what_a_prefix_has_beyond_its_quota_is_not_left_to_leases() {
    for (percent_of_shop, lease_bytes_max) in [(40, QUOTA / 10 + 220), (80, 0)] {
        let mut cluster = Cluster::new(LEVEL_MAX, &[("shop", 40), ("pay", 50)]);
        cluster.check_that_it_can_fill_its_quota("pay");
        let limits = [("pay/", 1), ("shop/", QUOTA * percent_of_shop / 100)];
        let changes =
            limits.map(|(prefix, limit)| Change::SetQuota { prefix: bytes(prefix), limit });
        cluster.write("root", &RightsCommand::Change(changes.into()).into_request());
        assert!(200 * cluster.leak("pay", |_| grant()) <= lease_bytes_max);
    }
}

#[test]
fn quotas_claim_nothing_where_the_promise_cannot_be_kept() {
    let change = |it| RightsCommand::Change(vec![it]).into_request();
    let two = &[("pay", 45), ("shop", 45)][..];
    for (teams, name, by_root) in [
        (&[("pay", 90), ("shop", 0)][..], "pay", put("a", "")),
        (&[("pay", 48), ("shop", 48)], "pay", put("a", "")),
        (two, "root", put("a", "")),
        (two, "pay", sized("a", QUOTA / 2)),
        (two, "pay", change(Change::DeleteUser("shop".into()))),
    ] {
        let mut cluster = Cluster::new(LEVEL_MAX, teams);
        assert_eq!(cluster.write("root", &by_root), Decision::Admitted);
        cluster.leak(name, |_| grant());
        assert!(QUOTA - 200 <= cluster.store.view().used_bytes(), "{teams:?}");
    }
    let mut cluster = Cluster::new(LEVEL_MAX, two);
    cluster.write("root", &change(Change::Disable));
    assert_eq!(use_of_unclaimed_room(&cluster.meter, &cluster.store.view()), None);
}

#[test]
fn where_root_has_taken_the_room_each_team_gets_a_quarter_of_the_reserve() {
    let mut cluster = Cluster::new(LEVEL_MAX, &[("shop", 45), ("pay", 45)]);
    cluster.write("root", &sized("config", QUOTA - 220));
    assert!(120 * cluster.leak("pay", |it| put(&format!("pay/{it}"), "")) <= RESERVE / 4);
    assert_eq!(cluster.write("shop", &put("shop/a", "")), Decision::Admitted);
}

#[test]
fn a_leak_gets_no_more_when_root_writes_beyond_it() {
    let mut cluster = Cluster::new(LEVEL_MAX, &[("shop", 45), ("pay", 45)]);
    cluster.leak("pay", |_| grant());
    cluster.write("root", &sized("config", 3 * RESERVE));
    assert_eq!(cluster.write("pay", &grant()), Decision::Refused);
}

#[test]
fn the_shares_of_all_teams_fit_into_the_reserve() {
    let names = ["a", "b", "c", "d", "shop"];
    let mut cluster = Cluster::new(LEVEL_MAX, &names.map(|it| (it, 18)));
    let counts = names.map(|name| cluster.leak(name, |it| with_ttl(&format!("locks/{name}/{it}"))));
    // Each of the six users has 682 bytes of the second half.
    assert_eq!(counts[2..], [2; 3]);
    assert!(cluster.store.view().used_bytes() <= QUOTA / 10 + RESERVE);
    names.iter().for_each(|it| cluster.check_that_it_can_fill_its_quota(it));
}

#[test]
fn values_in_files_take_the_unclaimed_room_of_the_disk() {
    let mut cluster = Cluster::new(LEVEL_MAX, &[("shop", 90), ("pay", 0)]);
    cluster.meter = Meter::new(QUOTA).with_disk_quota(100 * QUOTA);
    assert_eq!(cluster.leak("pay", |it| sized(&format!("pay/{it}"), 2048)), QUOTA / 10 / 327);
    cluster.check_that_it_can_fill_its_quota("shop");
}

#[test]
fn from_level_11_on_a_key_counts_less_and_a_lease_counts_its_keys() {
    let mut cluster = Cluster::new(10, &[("pay", 50)]);
    cluster.write("pay", &with_ttl("pay/a"));
    cluster.write("pay", &put("pay/b", ""));
    cluster.write("pay", &grant());
    let id = cluster.store.view().lease_ids(0, 1)[0];
    let attach = vec![expire("pay/b", Expiry::WithLease { id })];
    cluster.write("pay", &Command { then: attach, ..Command::default() }.into_request());
    let used = |it: &Cluster| (it.used("pay").0, it.store.view().used_bytes());
    assert_eq!(used(&cluster), (2 * 205 + 200, 2 * 205 + 200 + 200));
    cluster.store.apply(Default::default(), &encode_raise(11));
    assert_eq!(used(&cluster), (2 * 125 + 200, 2 * 125 + 200 + 200 + 120));
    cluster.write("pay", &delete("pay/b"));
    assert_eq!(used(&cluster), (125 + 200, 125 + 200 + 200));
}

#[test]
fn a_time_to_live_counts_for_the_prefix_from_level_10_on() {
    let mut cluster = Cluster::new(9, &[("pay", 1)]);
    let only = |it| Command { then: vec![it], ..Command::default() }.into_request();
    let after = Expiry::After { ttl_ms: 5000 };
    let nested = Command { then: vec![expire("pay/b", after)], ..Command::default() };
    cluster.write("pay", &with_ttl("pay/a"));
    assert_eq!(cluster.used("pay").0, 205);
    cluster.store.apply(Default::default(), &encode_raise(10));
    assert_eq!(cluster.used("pay").0, 405);
    cluster.write("pay", &sized("pay/b", QUOTA / 100 - 405 - 205 - 199));
    cluster.change_leader();
    for (request, decision, free) in [
        (only(expire("pay/b", after)), Decision::Refused, 199),
        (only(Operation::Transaction(Box::new(nested))), Decision::Refused, 199),
        (only(expire("pay/missing", after)), Decision::Admitted, 199),
        (only(expire("pay/a", after)), Decision::Admitted, 199),
        (with_ttl("pay/a"), Decision::Admitted, 199),
        (sized("pay/a", 399), Decision::Admitted, 0),
        (with_ttl("pay/a"), Decision::Admitted, 199),
        (only(expire("pay/a", Expiry::Never)), Decision::Admitted, 399),
        (with_ttl("pay/c"), Decision::Refused, 399),
        (only(expire("pay/a", after)), Decision::Admitted, 199),
        (delete("pay/a"), Decision::Admitted, 604),
    ] {
        assert_eq!(cluster.write("pay", &request), decision, "{request:?}");
        assert_eq!(cluster.used("pay"), (QUOTA / 100 - free, QUOTA / 100), "{request:?}");
    }
}

#[test]
fn an_upload_does_not_wait_for_the_unfinished_ones_of_another_user() {
    let mut cluster = Cluster::new(LEVEL_MAX, &[("shop", 45), ("pay", 45)]);
    for _ in 0..20 {
        cluster.upload("pay/a", 12)[..12].iter().for_each(|it| _ = cluster.write("pay", it));
    }
    assert!(cluster.store.view().staged_bytes() <= 2 * QUOTA + 12 * 8192);
    for request in cluster.upload("shop/a", 8) {
        assert_eq!(cluster.write("shop", &request), Decision::Admitted);
    }
}

#[test]
fn an_upload_is_judged_by_its_length_before_its_first_part() {
    let mut cluster = Cluster::new(LEVEL_MAX, &[("shop", 80), ("pay", 10)]);
    cluster.write("pay", &sized("pay/a", 20_000));
    let refusal = |name, key, length| {
        let viewer = Viewer { user: user(name), ..Viewer::default() };
        let reason = viewer.lack_of_room(&cluster.store, &put(key, ""), length);
        reason.map(|it| matches!(it, Reason::Denied(Denial::OverQuota(over)) if !over.never_fits))
    };
    assert_eq!(refusal("pay", "pay/a", 26_000), None);
    assert_eq!(refusal("pay", "pay/b", 26_000), Some(true));
    assert_eq!(refusal("pay", "pay/a", 27_000), Some(false));
    assert_eq!(refusal("shop", "pay/b", 26_000), None, "the usage is not its business");
    let streams = |key: &str| can_stream(key.as_bytes(), 30_000, &cluster.store, &cluster.meter);
    assert_eq!(["shop/a", "locks/shop/a"].map(streams), [true, false]);
}

#[test]
fn a_team_beyond_its_share_may_replace_and_repeat_but_not_add() {
    let mut cluster = Cluster::new(LEVEL_MAX, &[("shop", 45), ("pay", 45)]);
    let repeated = grant().with_idempotency_key(Some(bytes("once")));
    let request = |then| Command { then, ..Command::default() }.into_request();
    let set = |key| Operation::Put { key: bytes(key), value: Bytes::new() };
    for first in [with_ttl("locks/pay/a"), put("locks/pay/b", ""), repeated.clone()] {
        assert_eq!(cluster.write("pay", &first), Decision::Admitted);
    }
    cluster.leak("pay", |_| grant());
    cluster.leak("pay", |it| put(&format!("locks/pay/{it}"), ""));
    for (request, decision) in [
        (with_ttl("locks/pay/a"), Decision::Admitted),
        (repeated, Decision::Admitted),
        (request(vec![set("pay/a"), set("locks/pay/b")]), Decision::Admitted),
        (with_ttl("locks/pay/b"), Decision::Refused),
        (
            request(vec![Operation::Delete(KeyOrRange::One(bytes("pay/a"))), set("locks/pay/c")]),
            Decision::Refused,
        ),
    ] {
        assert_eq!(cluster.write("pay", &request), decision, "{request:?}");
    }
    let admits = |key: &str| {
        cluster.meter.would_admit(&[(key.as_bytes(), 1)], 1, &user("pay"), &cluster.store.view())
    };
    assert_eq!(["pay/b", "locks/pay/c"].map(admits), [true, false], "an undo is rehearsed alike");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn the_uncovered_parts_of_a_range_have_exactly_its_keys_without_a_quota(
        start in "[a-d/]{0,2}",
        end in "([b-e][/0]?)?",
    ) {
        let store = Cluster::new(LEVEL_MAX, &[("a", 1), ("c", 1), ("d", 1)]).store.view();
        let (usage, range) = (store.enforced_usage().unwrap(), KeyRange { start: bytes(&start), end: bytes(&end) });
        let parts = usage.uncovered_parts(&range);
        for key in ["a", "a/", "a/a", "a0", "b", "c", "c/", "c/z", "c0", "d/", "d0", "e"].map(str::as_bytes) {
            let is_uncovered = range.contains(key) && usage.quota_of(key).is_none();
            prop_assert_eq!(parts.iter().filter(|it| it.contains(key)).count(), usize::from(is_uncovered));
        }
    }

    #[test]
    fn a_team_within_its_quota_is_safe_from_the_leaks_of_others(
        percents in (10..=55_u64, 1..=20_u64, 0..=20_u64),
        has_disk_quota: bool,
        steps in vec((0..12_u8, any::<bool>(), 1..150_u64), 30),
    ) {
        let teams = [("shop", percents.0), ("pay", percents.1), ("web", percents.2)];
        let mut cluster = Cluster { has_disk_quota, ..Cluster::new(LEVEL_MAX, &teams) };
        cluster.change_leader();
        let mut lock_count = 0;
        for (number, (kind, is_pay, count)) in steps.into_iter().enumerate() {
            let name = if is_pay { "pay" } else { "web" };
            let keys = |folder: &str| Vec::from_iter((0..count).map(|it| format!("{folder}{name}/{number}-{it}")));
            let leaks = match kind {
                0 => Vec::from_iter(keys("").iter().map(|it| sized(it, 20 * count))),
                1 => Vec::from_iter(keys("").iter().map(|it| with_ttl(it))),
                2 => Vec::from_iter(keys("locks/").iter().map(|it| sized(it, count))),
                3 => Vec::from_iter(keys("locks/").iter().map(|it| with_ttl(it))),
                4 | 5 => vec![grant(); 4 * count as usize],
                6 => keys("").iter().take(20).flat_map(|it| cluster.upload(it, 6).into_iter().take(6)).collect(),
                _ => Vec::new(),
            };
            for batch in leaks.chunks(1 + count as usize % 40) {
                let calls = Vec::from_iter(batch.iter().map(|it| cluster.begin(name, it)));
                calls.into_iter().for_each(|it| _ = cluster.end(it));
            }
            let ((used, limit), key) = (cluster.used("shop"), format!("shop/{number}"));
            let (requests, bytes) = match kind {
                7 | 8 => {
                    cluster.change_leader();
                    continue;
                }
                // Its share of the reserve holds two locks.
                9 if lock_count < 2 => {
                    lock_count += 1;
                    prop_assert!(cluster.lock("shop"));
                    continue;
                }
                10 => (cluster.upload(&key, 2), 2 * 8192),
                11 => (vec![with_ttl(&key)], 200),
                _ => (vec![sized(&key, 100 * count)], 100 * count),
            };
            for request in requests.iter().filter(|_| used + 210 + bytes <= limit) {
                prop_assert_eq!(cluster.write("shop", request), Decision::Admitted);
            }
        }
        cluster.check_that_it_can_fill_its_quota("shop");
        prop_assert!(cluster.meter.measure(&cluster.store) <= QUOTA + RESERVE);
    }
}
