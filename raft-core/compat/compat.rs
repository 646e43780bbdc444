//! `raft-kv-core` under the package name and with the spellings of the release ac9c422.
//!
//! Each module re-exports its namesake and adds the old names. A wrapper takes the place of a type
//! whose name now has other fields or arguments. Renamed methods have to be defined next to their
//! types, so they are in `raft-core/src/compat.rs`.

#![doc(hidden)]
#![forbid(unsafe_code)]
#![allow(deprecated, reason = "the old names refer to each other")]

pub use current::*;

/// Declares deprecated aliases of renamed types.
macro_rules! renamed {
    ($($old:ident $(<$parameter:ident>)? = $new:ty;)*) => {$(
        #[deprecated = "renamed in raft-kv-core; see docs/upgrade-from-0.1.0.md"]
        pub type $old $(<$parameter>)? = $new;
    )*};
}

pub mod buffer {
    pub use current::buffer::{from_slice as copied, from_vec as owned, *};
}

pub mod consensus {
    pub use current::consensus::*;

    pub mod event {
        pub use current::consensus::event::*;

        renamed! { Refusal = ProposalRefusal; }
    }
}

pub mod keeper {
    use current::log_writer::{LogWriter, SnapshotFileReader, WriteResult};

    renamed! {
        Keeper = LogWriter;
        Kept = WriteResult;
        PieceReader = SnapshotFileReader;
    }
}

pub mod proposals {
    pub use current::proposals::*;

    renamed! {
        UnknownCause = UnknownOutcomeCause;
        ReadRefused = current::consensus::event::ReadRefusal;
    }
}

pub mod replica {
    pub use current::replica::*;
    // A type alias would not bring back the constructor, `OrderId(1)`.
    pub use current::types::AdminRequestId as OrderId;

    renamed! {
        SnapshotOrder = SnapshotJob;
        SnapshotRefused = SnapshotFailure;
    }
}

pub mod state_machine {
    pub use current::state_machine::*;

    renamed! { Restore = RestoreStep; }
}

pub mod write {
    pub use current::write::*;

    renamed! { Recovered = RecoveredState; }
}

pub mod storage {
    pub use current::storage::*;

    renamed! {
        MadeSegment = NewSegment;
        MakeSegment = SegmentJob;
        Removal = RemovalJob;
        Written = WriteReport;
    }

    pub mod meta {
        pub use current::membership::NAME_BYTES_MAX;
        pub use current::storage::meta::{LOCK_FILE as LOCK, META_FILE as META, *};
    }

    pub mod snapshot {
        pub use current::storage::snapshot::*;

        renamed! {
            Owner = FileOwner;
            Snapshots = SnapshotStore;
        }
    }

    pub mod testdisk {
        use std::io;
        use std::ops::Deref;

        use current::storage::disk::{Disk, DiskFile};
        use current::storage::simulated_disk::SimulatedDisk;

        /// A [`SimulatedDisk`] whose constructor takes no seed.
        #[deprecated = "use `storage::simulated_disk::SimulatedDisk`"]
        #[derive(Clone, Default)]
        pub struct TestDisk(SimulatedDisk);

        impl TestDisk {
            pub fn new() -> TestDisk {
                TestDisk::default()
            }
        }

        impl Deref for TestDisk {
            type Target = SimulatedDisk;

            fn deref(&self) -> &SimulatedDisk {
                &self.0
            }
        }

        impl Disk for TestDisk {
            fn create(&self, path: &str) -> io::Result<Box<dyn DiskFile>> {
                self.0.create(path)
            }

            fn open(&self, path: &str) -> io::Result<Box<dyn DiskFile>> {
                self.0.open(path)
            }

            fn rename(&self, from: &str, to: &str) -> io::Result<()> {
                self.0.rename(from, to)
            }

            fn remove(&self, path: &str) -> io::Result<()> {
                self.0.remove(path)
            }

            fn list(&self, dir: &str) -> io::Result<Vec<String>> {
                self.0.list(dir)
            }

            fn create_dir(&self, dir: &str) -> io::Result<()> {
                self.0.create_dir(dir)
            }

            fn sync_dir(&self, dir: &str) -> io::Result<()> {
                self.0.sync_dir(dir)
            }

            fn lock(&self, path: &str, note: &str) -> io::Result<Box<dyn Send + Sync>> {
                self.0.lock(path, note)
            }

            fn display_path(&self, path: &str) -> String {
                self.0.display_path(path)
            }
        }
    }
}

pub mod node {
    use std::ops::Deref;
    use std::path::{Path, PathBuf};
    use std::sync::Arc;
    use std::time::Duration;

    pub use current::bootstrap::cluster_id_of;
    use current::config::Config;
    use current::membership::{Member, Membership};
    pub use current::node::*;
    use current::state_machine::StateMachine;
    use current::storage::StorageOptions;
    use current::storage::disk::FileDisk;
    use current::storage::error::StorageError;
    use current::storage::meta::DataDir;
    use current::transport::Transport;
    use current::types::NodeId;

    renamed! { Receiver<E> = EventReceiver<E>; }

    /// The options of a node, together with its directory, name and address.
    #[deprecated = "use `NodeOptions::default()` of raft-kv-core, and pass the directory separately"]
    #[derive(Clone, Debug)]
    pub struct NodeOptions {
        pub dir: PathBuf,
        pub name: Option<String>,
        pub address: String,
        pub config: Config,
        pub storage: StorageOptions,
        pub inbox: InboxLimits,
        pub waiting_max: usize,
        pub slow_sync: Duration,
        pub callers_make_passes: bool,
    }

    impl NodeOptions {
        pub fn new(dir: impl Into<PathBuf>) -> NodeOptions {
            let defaults = current::node::NodeOptions::default();
            NodeOptions {
                dir: dir.into(),
                name: None,
                address: "localhost".to_owned(),
                config: defaults.config,
                storage: defaults.storage,
                inbox: defaults.inbox,
                waiting_max: defaults.waiting_max,
                slow_sync: defaults.slow_sync_threshold,
                callers_make_passes: defaults.step_on_caller,
            }
        }
    }

    #[deprecated = "use `OpenedNode`"]
    pub struct Opened(OpenedNode);

    impl Opened {
        pub fn read(options: NodeOptions, dir: DataDir) -> Result<Opened, OpenError> {
            let options = current::node::NodeOptions {
                // Programs of ac9c422 may set any id: the one in the directory replaces it.
                config: Config { id: NodeId(0), ..options.config },
                storage: options.storage,
                inbox: options.inbox,
                waiting_max: options.waiting_max,
                slow_sync_threshold: options.slow_sync,
                step_on_caller: options.callers_make_passes,
                ..Default::default()
            };
            OpenedNode::read(options, dir).map(Opened)
        }

        pub fn membership(&self) -> Membership {
            self.0.membership()
        }

        pub fn readdress(&mut self, address: &str) -> Result<(), StorageError> {
            self.0.change_address(address)
        }
    }

    /// A node whose constructors take [`NodeOptions`] and [`Opened`].
    pub struct Node<S: StateMachine>(current::node::Node<S>);

    impl<S: StateMachine> Node<S> {
        pub fn open(dir: impl AsRef<Path>, state: S) -> Result<Node<S>, OpenError> {
            current::node::Node::open(dir, state).map(Node)
        }

        /// Forms a cluster of one if the directory is new. Does not wait for an election.
        pub fn open_with(
            options: NodeOptions,
            state: S,
            transport: impl Transport,
        ) -> Result<Node<S>, OpenError> {
            let path = options.dir.display().to_string();
            let disk =
                FileDisk::open(&options.dir).map_err(|it| StorageError::io(path, "open", it))?;
            let mut dir = DataDir::open(Arc::new(disk), options.name.as_deref(), random_bits())?;
            if dir.meta().cluster.is_none() {
                let member =
                    Member { name: dir.meta().name.clone(), address: options.address.clone() };
                let membership = Membership::of_voters([(dir.meta().node_id, member)]);
                form(&mut dir, &membership, &options.storage)?;
            }
            Node::start(Opened::read(options, dir)?, state, transport)
        }

        pub fn start(
            opened: Opened,
            state: S,
            transport: impl Transport,
        ) -> Result<Node<S>, OpenError> {
            current::node::Node::start(opened.0, state, transport).map(Node)
        }

        pub fn handle(&self) -> Handle<S> {
            self.0.handle()
        }

        pub fn stop(self) -> Result<(), NodeFailure> {
            self.0.stop()
        }
    }

    impl<S: StateMachine> Deref for Node<S> {
        type Target = Handle<S>;

        fn deref(&self) -> &Handle<S> {
            &self.0
        }
    }
}
