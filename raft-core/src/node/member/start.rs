//! The start of a member, from its directory to a running node.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, OnceLock};
use std::thread;
use std::time::Duration;

use super::protocol::{Answer, Request};
use super::repairing::Peers;
use super::{MemberNode, MemberOptions, STATUS_POLL_INTERVAL};
use crate::bootstrap::Identity;
use crate::cluster::{Driver, Settings, Standing};
use crate::membership::{LearnerGoal, Membership};
use crate::node::clock::Clock;
use crate::node::first_state::{is_first_state, persist_decision_with_state};
use crate::node::open::open_disk;
use crate::node::recover::UNKNOWN_ADDRESS;
use crate::node::{Handle, Node, OpenError, OpenedNode, lock, random_bits, worker};
use crate::repair::Source;
use crate::repair::witness::Witness;
use crate::state_machine::StateMachine;
use crate::storage::disk::Disk;
use crate::storage::meta::DataDir;
use crate::storage::{Founding, first_file};
use crate::transport::{MemberTransport, RequestError};
use crate::types::{LogPosition, Time};
use crate::write::RecoveredState;

/// The pause before the first start after a restore or a recovery asks its peers again.
const PEER_CHECK_PAUSE: Duration = Duration::from_millis(50);

impl<S: StateMachine> Node<S> {
    /// Starts a member of a cluster in this directory. Start it the same way every time; what
    /// happens depends on the directory:
    ///
    /// | the directory | what happens | this call returns |
    /// |---|---|---|
    /// | has data | the node continues; the members are those in its log | at once |
    /// | is fresh from [`restore`](Node::restore) or [`recover`](Node::recover) | the node serves alone, unless a peer of [another cluster](OpenError::Rivalry) lists it | within a few seconds |
    /// | is damaged | the node fetches good copies from its peers; if that fails, move the directory away | when it is repaired |
    /// | is new, like those of all other members | the members form the cluster | when all members have been started |
    /// | is new, with [`MemberOptions::join`] | the leader adds the node | when it is a member |
    /// | was lost, and the cluster has a member at this address | the node gets a new id and all data, and replaces that member | when the replacement is complete |
    ///
    /// To form a cluster within one process, call this on a separate thread for each member,
    /// because each call waits for the other members, or use
    /// [`open_member_async`](Node::open_member_async). A new node gives up after
    /// [`MemberOptions::join_timeout`], and the error says what the node was waiting for.
    ///
    /// No acknowledged command is lost as long as a majority of the voters keep their directories.
    /// Never start a node on a *copy* or an old backup of a directory: the node would have
    /// forgotten its votes, and is not always noticed. Use an empty directory instead.
    ///
    /// A new cluster stores the `state` of one founder as its first state, and all members take that one.
    /// At any other start, `state` changes nothing. [The top of the crate](crate) has an example.
    pub fn open_member(
        dir: impl AsRef<Path>,
        options: MemberOptions,
        state: S,
        transport: impl MemberTransport,
    ) -> Result<Node<S>, OpenError> {
        Node::open_member_on(open_disk(dir.as_ref())?, options, state, transport)
    }

    /// Like [`open_member`](Node::open_member), on any disk: an encrypted one, or a
    /// [`SimulatedDisk`](crate::storage::simulated_disk::SimulatedDisk) in a test.
    pub fn open_member_on(
        disk: Arc<dyn Disk>,
        options: MemberOptions,
        state: S,
        transport: impl MemberTransport,
    ) -> Result<Node<S>, OpenError> {
        Node::open_member_on_with_progress(disk, options, state, transport, |_| {})
    }

    /// Like [`open_member`](Node::open_member). While it waits, it calls `on_progress` with each new
    /// [`Standing`], which says what the node waits for.
    pub fn open_member_with_progress(
        dir: impl AsRef<Path>,
        options: MemberOptions,
        state: S,
        transport: impl MemberTransport,
        on_progress: impl FnMut(&Standing),
    ) -> Result<Node<S>, OpenError> {
        let disk = open_disk(dir.as_ref())?;
        Node::open_member_on_with_progress(disk, options, state, transport, on_progress)
    }

    /// Like [`open_member_with_progress`](Node::open_member_with_progress), on any disk.
    pub fn open_member_on_with_progress(
        disk: Arc<dyn Disk>,
        options: MemberOptions,
        state: S,
        transport: impl MemberTransport,
        on_progress: impl FnMut(&Standing),
    ) -> Result<Node<S>, OpenError> {
        Node::start_member(disk, options, state, transport, on_progress, Arc::default())
    }

    /// Setting `is_abandoned` has the effect of [`MemberOptions::join_timeout`].
    pub(in crate::node) fn start_member(
        disk: Arc<dyn Disk>,
        options: MemberOptions,
        state: S,
        transport: impl MemberTransport,
        mut on_progress: impl FnMut(&Standing),
        is_abandoned: Arc<AtomicBool>,
    ) -> Result<Node<S>, OpenError> {
        let address = transport.address();
        let settings =
            Settings { has_first_state: is_first_state(&state), ..options.to_settings(&address)? };
        let (name, level_max) = (options.name.as_deref(), state.cluster_level_max());
        let dir = DataDir::open_up_to_level(Arc::clone(&disk), name, random_bits(), level_max)?;
        options.node.check(dir.meta().node_id)?;
        let me = Identity { node_id: dir.meta().node_id, name: dir.meta().name.clone(), address };
        let clock = Clock::start();
        let election_timeout = options.node.config.election_timeout_min;
        let driver = Driver::new(me.clone(), settings, clock.now());
        let member = Arc::new(MemberNode {
            driver: Mutex::new(driver.with_election_timeout(election_timeout)),
            me,
            source: Source::new(Arc::clone(&disk)),
            types: state.stored_types(),
            witness: Witness::load(&disk),
            disk,
            level_mark: dir.level_mark().clone(),
            transport,
            election_timeout,
            request_timeout: options.node.request_timeout,
            is_abandoned,
            last_refusal: Mutex::new(None),
            clock,
            cluster: OnceLock::new(),
            node: OnceLock::new(),
        });
        let is_new = dir.meta().cluster.is_none();
        member.load_cluster(&dir)?;
        member.transport.listen(member.clone()).map_err(OpenError::Transport)?;
        let mut last_standing = None;
        let mut report = |standing: &Standing| {
            if last_standing.as_ref() != Some(standing) {
                on_progress(last_standing.insert(standing.clone()));
            }
        };
        let started = member.start(dir, options, state, &mut report);
        let mut node = started.inspect_err(|_| member.transport.close())?;
        let is_founder = lock(&member.driver).proposed_cluster() == member.cluster.get().copied();
        node.member = Some(member);
        if is_founder && is_new {
            node.raise_level_of_new_cluster();
        }
        Ok(node)
    }
}

impl<S: StateMachine, T: MemberTransport> MemberNode<S, T> {
    fn load_cluster(&self, dir: &DataDir) -> Result<(), OpenError> {
        if let Some(cluster) = dir.meta().cluster {
            let founding = Founding::load(&*self.disk)?;
            self.cluster.get_or_init(|| cluster);
            lock(&self.driver).set_cluster(self.clock.now(), cluster, founding);
        }
        Ok(())
    }

    /// Finds a cluster if the directory has none, and starts the node. The transport must already
    /// be listening.
    fn start(
        self: &Arc<Self>,
        mut dir: DataDir,
        options: MemberOptions,
        state: S,
        report: &mut dyn FnMut(&Standing),
    ) -> Result<Node<S>, OpenError> {
        let give_up_at = self.clock.now() + options.join_timeout;
        let is_new = dir.meta().cluster.is_none();
        if is_new {
            // A state from another directory must not make this node take a member's place.
            let kept = state.applied_position().map(|at| RecoveredState::default().continues(at));
            kept.transpose().map_err(|why| OpenError::WrongState(why.0))?;
            // If possible before the cluster adds this node.
            let mut checked = BTreeSet::new();
            self.check_types_of_peers(&mut checked)?;
            let decision = self.find_cluster(give_up_at, report)?;
            self.check_types_of_peers(&mut checked)?;
            let founding = lock(&self.driver).founding();
            founding.store(&*self.disk)?;
            persist_decision_with_state(&mut dir, &decision, &state, &options.node.storage)?;
            self.load_cluster(&dir)?;
        }
        report(&self.standing());
        let opened = OpenedNode::read_or_repair(
            options.node,
            dir,
            &mut Peers { member: self, give_up_at, report },
        )?;
        lock(&self.driver).check_restart(&opened.membership());
        self.check_first_start(&opened.membership(), give_up_at)?;
        let (values, has_first_state) = (state.value_store().cloned(), is_first_state(&state));
        let mut node = Node::start(opened, state, self.transport.clone())?;
        values.inspect(|store| self.source.read_values_from(store));
        self.node.get_or_init(|| node.handle());
        if let fenced @ Standing::Fenced(_) = self.standing() {
            return Err(OpenError::NotMember(fenced));
        }
        // A weak reference avoids a cycle: the member holds a handle to the node.
        let member = Arc::downgrade(self);
        node.shared.member.get_or_init(|| member.clone());
        node.shared.submissions.forward_batch.get_or_init(|| {
            Box::new(move |leader, commands| match member.upgrade() {
                Some(member) => member.forward(leader, commands),
                None => Err(RequestError::NotSent("the node has stopped".to_owned())),
            })
        });
        let (member, handle) = (Arc::clone(self), node.handle());
        let run = move || member.stay_in_touch(&handle);
        node.threads.push(worker::spawn(&node.shared, "member", run).map_err(OpenError::Thread)?);
        if is_new {
            self.wait_until_joined(&node, give_up_at, report)?;
            if has_first_state && node.status().core.snapshot != LogPosition::ORIGIN {
                first_file::create(&*self.disk);
            }
        }
        Ok(node)
    }

    /// A directory from a restore or a recovery is a cluster of its own, which its peers have to join. Until it has
    /// served, nothing is lost by refusing it. It waits out its time even then, so that the peers find it too.
    fn check_first_start(&self, members: &Membership, give_up_at: Time) -> Result<(), OpenError> {
        if members.member(self.me.node_id).is_none_or(|it| it.address != UNKNOWN_ADDRESS) {
            return Ok(());
        }
        let give_up_at = give_up_at.min(self.clock.now() + self.deadlines().work);
        let mut unanswered = lock(&self.driver).peer_checks(members);
        loop {
            unanswered.retain(|call| {
                !self.gives_up(give_up_at + self.deadlines().call) && !self.call(call.clone())
            });
            let rivalry =
                lock(&self.driver).rivalry(self.clock.now(), members).filter(|it| it.is_mutual);
            if self.gives_up(give_up_at) || unanswered.is_empty() && rivalry.is_none() {
                return rivalry.map(OpenError::Rivalry).map_or(Ok(()), Err);
            }
            thread::sleep(PEER_CHECK_PAUSE);
        }
    }

    /// A new member gets bytes that other programs have encoded, so it checks its types against those
    /// of each peer that answers, once. Older versions of this library do not tell theirs.
    fn check_types_of_peers(&self, checked: &mut BTreeSet<String>) -> Result<(), OpenError> {
        let Some(own) = &self.types else { return Ok(()) };
        let driver = lock(&self.driver);
        let (settings, caller) = (driver.address_and_settings().1, driver.last_contact());
        drop(driver);
        let peers = settings.peers.into_iter().chain(settings.join).map(|peer| peer.address);
        for address in &BTreeSet::from_iter(peers.chain(caller)) - checked {
            let answer = self.ask(&address, &Request::StoredTypes, &[], self.deadlines().call);
            if let Ok(Answer::StoredTypes(theirs)) = answer {
                let refuse = |why| OpenError::WrongState(format!("compared with {address}, {why}"));
                own.succeed(&theirs).map_err(refuse)?;
                checked.insert(address);
            }
        }
        Ok(())
    }

    /// Waits until this node knows that a committed membership includes it, and that a majority has the
    /// first state. A node that replaces a
    /// voter also waits until it is a voter itself, because until then the cluster lacks one
    /// working voter. A node that is still catching up at `give_up_at` only logs a warning.
    fn wait_until_joined(
        &self,
        node: &Handle<S>,
        give_up_at: Time,
        report: &mut dyn FnMut(&Standing),
    ) -> Result<(), OpenError> {
        loop {
            let (status, standing) = (node.status(), self.standing());
            if let Some(failure) = &status.failure {
                return Err(OpenError::Failed(failure.clone()));
            }
            report(&standing);
            let (members, id) = (&status.core.committed_membership, self.me.node_id);
            let is_replacing =
                matches!(members.learners().get(&id), Some(LearnerGoal::Replacement(_)));
            let is_founded = LogPosition::FIRST.index < status.core.committed;
            if members.contains(id) && !members.is_joint() && !is_replacing && is_founded {
                return Ok(());
            }
            if self.gives_up(give_up_at) {
                if standing == Standing::Removed {
                    return Err(OpenError::NotMember(standing));
                }
                log::warn!("{} was added to its cluster, and is still catching up", self.me);
                return Ok(());
            }
            thread::sleep(STATUS_POLL_INTERVAL);
        }
    }
}
