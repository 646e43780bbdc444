//! Reads a file of `etcdctl snapshot save`: a bbolt database, followed by its SHA-256. The keys are
//! held in memory, and the values are read one by one.
//!
//! | bucket | key | value |
//! |---|---|---|
//! | `key` | a revision and a number within it, 8 bytes each, big-endian, with `_` between them; then `t` for a delete | a [`KeyValue`] |
//! | `lease` | its id | a [`Lease`] |
//! | `meta` | `scheduledCompactRev`, `finishedCompactRev` | a revision, as above |
//! | `auth` | `authEnabled` | 0 or 1 |
//! | `authUsers`, `authRoles` | a name | a [`User`], or a [`Role`] |

mod bolt;

use std::collections::BTreeMap;
use std::fmt;
use std::io::{Read, Seek};

use bytes::{Buf, Bytes};
use prost::Message;
use sha2::{Digest, Sha256};

use self::bolt::{Database, Span};
use crate::{KeyValue, Permission, UserAddOptions};

const HASH_BYTES: u64 = 32;
const HASHED_BYTES_PER_READ: u64 = 1 << 20;
const REVISION_BYTES: usize = 17;
/// Leaves room for the revisions to come.
const REVISION_MAX: u64 = 1 << 62;

/// Why a file is not a valid snapshot.
#[derive(Debug)]
pub struct SnapshotError {
    offset: u64,
    reason: String,
}

/// What a snapshot holds.
#[derive(Default)]
pub struct Contents {
    /// The revision of the store.
    pub revision: u64,
    /// The keys that exist.
    pub keys: BTreeMap<Bytes, Place>,
    /// The changes that led to `revision`. `None` if a compaction may have removed some.
    pub last_changes: Option<Vec<Change>>,
    /// In no order.
    pub leases: Vec<Lease>,
    /// Whether etcd asked its clients to log in.
    pub is_auth_enabled: bool,
    /// Their names.
    pub users: Vec<Bytes>,
    /// Their names.
    pub roles: Vec<Bytes>,
}

/// The users and roles of a snapshot.
#[derive(Default)]
pub struct Accounts {
    /// In the order of their names.
    pub users: Vec<User>,
    /// In the order of their names.
    pub roles: Vec<Role>,
}

/// A user, as etcd stores it.
#[derive(Clone, Message)]
pub struct User {
    /// Any bytes.
    #[prost(bytes = "bytes", tag = "1")]
    pub name: Bytes,
    /// A hash of bcrypt, or empty.
    #[prost(bytes = "bytes", tag = "2")]
    pub password: Bytes,
    /// The names of its roles.
    #[prost(bytes = "bytes", repeated, tag = "3")]
    pub roles: Vec<Bytes>,
    /// Whether it has a password.
    #[prost(message, optional, tag = "4")]
    pub options: Option<UserAddOptions>,
}

/// A role, as etcd stores it.
#[derive(Clone, Message)]
pub struct Role {
    /// Any bytes.
    #[prost(bytes = "bytes", tag = "1")]
    pub name: Bytes,
    /// What it allows.
    #[prost(message, repeated, tag = "2")]
    pub permissions: Vec<Permission>,
}

/// Where [`Snapshot::read`] finds a record.
#[derive(Clone, Copy)]
pub struct Place {
    offset: u64,
    /// A little more than its key and its value.
    pub length: u64,
    /// The record's lease, or 0.
    pub lease: i64,
}

/// A key, with its records before and after a put or a delete.
pub type Change = (Bytes, Option<Place>, Option<Place>);

/// A lease, as etcd stores it.
#[derive(Clone, Copy, Message)]
pub struct Lease {
    /// Not 0.
    #[prost(int64, tag = "1")]
    pub id: i64,
    /// The granted time to live, in seconds.
    #[prost(int64, tag = "2")]
    pub ttl: i64,
}

/// An open file.
pub struct Snapshot<F>(Database<F>, Accounts);

/// Whether a file begins like a snapshot. One of two marks suffices, since the other may be damaged.
pub fn is_snapshot(mut file: impl Read) -> bool {
    let mut head = [0; bolt::HEAD_BYTES + 4];
    file.read_exact(&mut head).is_ok()
        && (head.ends_with(&bolt::MAGIC) || head.starts_with(&[0; 8]))
}

impl<F: Read + Seek> Snapshot<F> {
    /// Reads and checks the whole file.
    pub fn open(file: F) -> Result<(Snapshot<F>, Contents), SnapshotError> {
        // The hash comes last, because it cannot say where the damage is.
        let (mut snapshot, contents) = Snapshot::open_without_hash(file)?;
        snapshot.check_hash().map(|()| (snapshot, contents))
    }

    /// Checks only the structure.
    pub fn open_without_hash(file: F) -> Result<(Snapshot<F>, Contents), SnapshotError> {
        let (mut database, root) = Database::open(file)?;
        let mut buckets = BTreeMap::new();
        database.walk(&root, |name, bucket| {
            buckets.insert(name.to_vec(), bucket);
            Ok(())
        })?;
        if !buckets.contains_key(&b"key"[..]) {
            return Err(root.error("this database is not etcd's: it has no bucket `key`"));
        }
        let mut contents =
            Contents { revision: 1, last_changes: Some(Vec::new()), ..Contents::default() };
        let mut accounts = Accounts::default();
        // A compaction in `meta` concerns the changes in `key`, so it comes after them.
        for name in ["key", "meta", "lease", "auth", "authUsers", "authRoles"] {
            if let Some(bucket) = buckets.get(name.as_bytes()) {
                database.walk(bucket, |key, value| {
                    match name {
                        "authUsers" => accounts.users.push(decode(&value)?),
                        "authRoles" => accounts.roles.push(decode(&value)?),
                        _ => {}
                    }
                    contents.add(name, key, &value)
                })?;
            }
        }
        Ok((Snapshot(database, accounts), contents))
    }

    /// The users and roles.
    pub fn accounts(&self) -> &Accounts {
        &self.1
    }

    fn check_hash(&mut self) -> Result<(), SnapshotError> {
        if self.0.file_bytes % 512 != HASH_BYTES {
            let why = "no checksum follows. The file is cut off, or it is from a data directory, \
                       where it can lack the last writes";
            return Err(SnapshotError::at(self.0.file_bytes, why));
        }
        let (end, mut hash) = (self.0.file_bytes - HASH_BYTES, Sha256::new());
        for offset in (0..end).step_by(HASHED_BYTES_PER_READ as usize) {
            hash.update(self.0.read(offset, HASHED_BYTES_PER_READ.min(end - offset))?.bytes);
        }
        match self.0.read(end, HASH_BYTES)? {
            stored if stored.bytes[..] == hash.finalize()[..] => Ok(()),
            stored => Err(stored.error("the checksum does not match the bytes before it")),
        }
    }

    /// Reads a record.
    pub fn read(&mut self, place: Place) -> Result<KeyValue, SnapshotError> {
        decode(&self.0.read(place.offset, place.length)?)
    }
}

impl Contents {
    fn add(&mut self, bucket: &str, key: &[u8], value: &Span) -> Result<(), SnapshotError> {
        match (bucket, key) {
            ("key", _) => self.add_change(key, value)?,
            ("meta", b"scheduledCompactRev" | b"finishedCompactRev") => {
                let compacted = revision_in(&value.bytes, value)?;
                if self.revision <= compacted {
                    (self.revision, self.last_changes) = (compacted, None);
                }
            }
            ("lease", _) => match decode::<Lease>(value)? {
                lease if lease.id != 0 && key == lease.id.to_be_bytes() => self.leases.push(lease),
                _ => return Err(value.error("a lease has the wrong id")),
            },
            ("auth", b"authEnabled") => self.is_auth_enabled = value.bytes[..] == [1],
            ("authUsers", _) => self.users.push(Bytes::copy_from_slice(key)),
            ("authRoles", _) => self.roles.push(Bytes::copy_from_slice(key)),
            _ => {}
        }
        Ok(())
    }

    fn add_change(&mut self, id: &[u8], value: &Span) -> Result<(), SnapshotError> {
        let (revision, pair) = (revision_in(id, value)?, decode::<KeyValue>(value)?);
        let changes = self.last_changes.get_or_insert_default();
        if self.revision < revision {
            self.revision = revision;
            changes.clear();
        }
        // `etcdutl snapshot restore --bump-revision` writes an empty record.
        if value.bytes.is_empty() {
            return Ok(());
        }
        let key = Bytes::copy_from_slice(&pair.key);
        let is_valid_put = pair.mod_revision == revision as i64
            && (1..=pair.mod_revision).contains(&pair.create_revision)
            && (1..=REVISION_MAX as i64).contains(&pair.version);
        let (offset, length) = (value.offset, value.bytes.len() as u64);
        let place = Place { offset, length, lease: pair.lease };
        let (before, after) = match &id[REVISION_BYTES..] {
            b"" if is_valid_put => (self.keys.insert(key.clone(), place), Some(place)),
            b"t" => (self.keys.remove(&key), None),
            _ => return Err(value.error("a record has impossible revisions")),
        };
        changes.push((key, before, after));
        Ok(())
    }
}

fn revision_in(mut id: &[u8], place: &Span) -> Result<u64, SnapshotError> {
    let revision = (REVISION_BYTES <= id.len()).then(|| id.get_u64());
    revision.filter(|it| *it <= REVISION_MAX).ok_or_else(|| place.error("a revision is impossible"))
}

fn decode<T: Message + Default>(span: &Span) -> Result<T, SnapshotError> {
    T::decode(span.bytes.clone()).map_err(|_| span.error("a record cannot be decoded"))
}

impl SnapshotError {
    fn at(offset: u64, reason: impl ToString) -> SnapshotError {
        SnapshotError { offset, reason: reason.to_string() }
    }
}

impl fmt::Display for SnapshotError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let SnapshotError { offset, reason } = self;
        write!(f, "etcd's snapshot is not valid, at byte {offset}: {reason}. ")?;
        f.write_str("Make a new one with etcdctl snapshot save FILE --endpoints ETCD_URL")
    }
}
