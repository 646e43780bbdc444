//! The ids of simulated machines and clusters, a set of machines, and a table with one value for
//! each machine.

use std::fmt;
use std::ops::{Index, IndexMut};

use serde::{Deserialize, Serialize};

use super::MACHINES_MAX;
use crate::rng::Rng;

/// Defines id types. An id counts from 0 in the code; as text, it has a prefix and counts from 1.
macro_rules! define_id_types {
    ($($(#[doc = $doc:literal])+ $name:ident($prefix:literal),)*) => {$(
        $(#[doc = $doc])+
        #[derive(
            Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
        )]
        #[serde(try_from = "String", into = "String")]
        pub struct $name(pub u8);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}{}", $prefix, self.0 + 1)
            }
        }

        impl From<$name> for String {
            fn from(it: $name) -> String {
                it.to_string()
            }
        }

        impl TryFrom<String> for $name {
            type Error = String;

            fn try_from(word: String) -> Result<$name, String> {
                let mut all = (0..MACHINES_MAX).map($name);
                let known = all.find(|it| it.to_string() == word);
                known.ok_or_else(|| format!("{word:?} is not {}1 to {}{MACHINES_MAX}", $prefix, $prefix))
            }
        }
    )*};
}

define_id_types! {
    /// A machine: `Machine(0)` is `m1` in text.
    Machine("m"),
    /// A cluster: `Cluster(0)` is `cluster1` in text.
    Cluster("cluster"),
}

/// A set of machines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(from = "Vec<Machine>", into = "Vec<Machine>")]
pub struct MachineSet(u16);

/// One value for each machine.
#[derive(Clone, Debug)]
pub struct PerMachine<T>(Vec<T>);

impl Machine {
    /// The address of the node that runs on this machine, such as `m1:8001`.
    pub fn address(self) -> String {
        format!("{self}:8001")
    }
}

impl MachineSet {
    /// The machines whose bits are set. Bit 0 is `Machine(0)`.
    pub(super) fn from_bits(bits: u16) -> MachineSet {
        MachineSet(bits)
    }

    /// Adds a machine.
    pub fn insert(&mut self, machine: Machine) {
        self.0 |= 1 << machine.0;
    }

    /// Removes a machine.
    pub fn remove(&mut self, machine: Machine) {
        self.0 &= !(1 << machine.0);
    }

    /// Whether the machine is in the set.
    pub fn contains(self, machine: Machine) -> bool {
        self.0 >> machine.0 & 1 == 1
    }

    /// A random machine of the set; `None` if the set is empty.
    pub(super) fn pick(self, rng: &mut Rng) -> Option<Machine> {
        let machines: Vec<Machine> = self.iter().collect();
        (!machines.is_empty()).then(|| *rng.pick(&machines))
    }

    /// The machines, in order.
    pub fn iter(self) -> impl Iterator<Item = Machine> {
        (0..MACHINES_MAX).map(Machine).filter(move |it| self.contains(*it))
    }
}

impl FromIterator<Machine> for MachineSet {
    fn from_iter<I: IntoIterator<Item = Machine>>(machines: I) -> MachineSet {
        let mut set = MachineSet::default();
        machines.into_iter().for_each(|it| set.insert(it));
        set
    }
}

impl From<Vec<Machine>> for MachineSet {
    fn from(machines: Vec<Machine>) -> MachineSet {
        machines.into_iter().collect()
    }
}

impl From<MachineSet> for Vec<Machine> {
    fn from(set: MachineSet) -> Vec<Machine> {
        set.iter().collect()
    }
}

impl<T> PerMachine<T> {
    /// All values, in the order of the machines.
    pub fn iter(&self) -> std::slice::Iter<'_, T> {
        self.0.iter()
    }

    /// All values, mutable, in the order of the machines.
    pub fn iter_mut(&mut self) -> std::slice::IterMut<'_, T> {
        self.0.iter_mut()
    }
}

impl<T: Default> Default for PerMachine<T> {
    /// One default value for each of the `MACHINES_MAX` machines.
    fn default() -> PerMachine<T> {
        (0..MACHINES_MAX).map(|_| T::default()).collect()
    }
}

impl<T> FromIterator<T> for PerMachine<T> {
    fn from_iter<I: IntoIterator<Item = T>>(values: I) -> PerMachine<T> {
        PerMachine(values.into_iter().collect())
    }
}

impl<T> Index<Machine> for PerMachine<T> {
    type Output = T;

    fn index(&self, machine: Machine) -> &T {
        &self.0[usize::from(machine.0)]
    }
}

impl<T> IndexMut<Machine> for PerMachine<T> {
    fn index_mut(&mut self, machine: Machine) -> &mut T {
        &mut self.0[usize::from(machine.0)]
    }
}
