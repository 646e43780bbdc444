//! What an operator wants of [`Attach`](super::Attach), what that asks of its driver, and what it gets back.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use carp::{ClusterName, Member, ShardMap};
use kv_api::failure::Failure;

use crate::rights::Principal;
use crate::shard_messages::Holdings;
use crate::sharding::steps::{Absence, ClientAccess};

/// The arguments of `kv carp attach`. The default replaces nobody, but gives all members their ids in a new term.
#[derive(Clone, Debug, Default)]
pub struct Wish {
    /// The clusters that are to be the members with these names, at these URLs.
    pub clusters: Vec<Member>,
    /// The members that are lost for good.
    pub forgotten: Vec<ClusterName>,
    /// Whether slots that nobody holds may begin empty.
    pub accepts_data_loss: bool,
    /// Whether the clusters become a store of their own, beside the one that their data is from.
    pub makes_new_store: bool,
}

/// Whom a request goes to. Several clusters may have the same name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Address {
    /// The driver's own cluster, without the network.
    Own,
    /// Whatever answers at these URLs, where the member with this name is expected.
    At(ClusterName, Vec<String>),
}

/// What to do next. No request says which store it comes from, because a newcomer may belong to another one so far.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Ask all these for their holdings. The timeout is for each node. Result: [`Input::Heard`].
    Ask(Vec<Address>, Duration),
    /// Finish the upgrade of these clusters for this user. Result: [`Input::Done`].
    Raise(Vec<Address>, Principal),
    /// Send each its [`Request::SetMap`](crate::request::Request::SetMap), with the name that it has. Result:
    /// [`Input::Done`].
    Order(Vec<(Address, ClusterName, Bytes)>, Principal),
    /// Result: an empty [`Input::Done`].
    Wait(Duration),
}

/// The result of a [`Step`]. Lists have the order of its addresses.
#[derive(Clone, Debug)]
pub enum Input {
    /// What each one has answered.
    Heard(Vec<Heard>),
    /// Whether each one has done it. An empty list is the first input.
    Done(Vec<Result<(), Failure>>),
}

/// What answers at an address.
#[derive(Clone, Debug)]
pub enum Heard {
    /// A cluster, with whom the node that has answered serves.
    Holdings(Box<Holdings>, Option<ClientAccess>),
    /// A node whose program does not know the request.
    OlderRelease,
    /// Nothing that says what it holds.
    Absent(Absence),
}

/// A term whose map all members have.
#[derive(Debug)]
pub struct Attached {
    /// That map.
    pub map: ShardMap,
    /// How many slots begin empty.
    pub lost_slots: usize,
}

impl Heard {
    /// The most telling one among the answers of all nodes of a cluster.
    /// The URLs that an operator has given must not lead to several.
    pub fn of_nodes(answers: Vec<Heard>, are_given: bool) -> Option<Heard> {
        let id_in =
            |it: &Heard| if let Heard::Holdings(it, _) = it { Some(it.cluster_id) } else { None };
        if are_given && 1 < BTreeSet::from_iter(answers.iter().filter_map(id_in)).len() {
            let why = "its URLs lead to different clusters; the nodes of one need --peers";
            return Some(Heard::Absent(Absence::Stranger(why.to_owned())));
        }
        let rank = |heard: &Heard| match heard {
            Heard::Holdings(it, _) => 3 + u8::from(it.is_member),
            Heard::OlderRelease => 2,
            Heard::Absent(Absence::Slow(_)) => 1,
            Heard::Absent(_) => 0,
        };
        answers.into_iter().rev().max_by_key(rank)
    }
}

impl From<&Member> for Address {
    fn from(member: &Member) -> Address {
        Address::At(member.id.clone(), member.urls.clone())
    }
}
