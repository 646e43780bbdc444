//! Encrypted files: they behave like plain ones, no crash loses synced data, nothing can be read
//! without the secret, and a wrong secret is refused.

use std::collections::BTreeSet;
use std::sync::Arc;

use proptest::prelude::*;
use raft_core::storage::disk::{Disk, DiskFile, FileDisk};
use raft_core::storage::encrypted::EncryptedDisk;
use raft_core::storage::error::StorageError;
use raft_core::storage::meta::{DataDir, KEY, LOCK, META, Meta};
use raft_core::storage::simulated_disk::SimulatedDisk;
use raft_core::types::ClusterId;

const SECRET: &[u8] = &[3; 32];

fn open(disk: &SimulatedDisk) -> Result<Arc<dyn Disk>, StorageError> {
    Ok(Arc::new(EncryptedDisk::open(Arc::new(disk.clone()), SECRET)?))
}

fn read(file: &dyn DiskFile) -> Vec<u8> {
    let mut bytes = vec![0; file.len().unwrap() as usize];
    file.read_at(0, &mut bytes).unwrap();
    bytes
}

#[derive(Clone, Debug)]
enum Action {
    Create(usize),
    /// Reopens the file. Later actions use the new handle.
    Open(usize),
    Write {
        file: usize,
        offset: u64,
        length: usize,
        byte: u8,
    },
    WriteZeroes {
        file: usize,
        offset: u64,
        length: u64,
    },
    Read {
        file: usize,
        offset: u64,
        length: usize,
    },
    Sync(usize),
    Rename(usize, usize),
    Remove(usize),
}

const NAMES: [&str; 3] = ["one", "wal/two", "wal/three"];

fn actions() -> impl Strategy<Value = Vec<Action>> {
    let file = 0..NAMES.len();
    // Offsets and lengths are often sector-aligned. A few lengths are too large to be encrypted in
    // one go.
    let offset = || prop_oneof![0..3000_u64, (0..6_u64).prop_map(|sector| sector * 512)];
    let length = || {
        let any = prop_oneof![0..40_usize, 0..3000_usize, (0..5_usize).prop_map(|it| it * 512)];
        prop_oneof![20 => any, 1 => 250_000..600_000_usize]
    };
    let action = prop_oneof![
        2 => file.clone().prop_map(Action::Create),
        2 => file.clone().prop_map(Action::Open),
        8 => (file.clone(), offset(), length(), any::<u8>())
            .prop_map(|(file, offset, length, byte)| Action::Write { file, offset, length, byte }),
        2 => (file.clone(), offset(), length()).prop_map(|(file, offset, length)| {
            Action::WriteZeroes { file, offset, length: length as u64 }
        }),
        6 => (file.clone(), offset(), length())
            .prop_map(|(file, offset, length)| Action::Read { file, offset, length }),
        1 => file.clone().prop_map(Action::Sync),
        1 => (1..NAMES.len(), 1..NAMES.len()).prop_map(|(from, to)| Action::Rename(from, to)),
        1 => file.prop_map(Action::Remove),
    ];
    prop::collection::vec(action, 1..60)
}

/// A disk with at most one open file for each name.
struct DiskWithFiles {
    disk: Arc<dyn Disk>,
    files: [Option<Box<dyn DiskFile>>; NAMES.len()],
}

impl DiskWithFiles {
    fn new(disk: Arc<dyn Disk>) -> DiskWithFiles {
        disk.create_dir("wal").unwrap();
        DiskWithFiles { disk, files: Default::default() }
    }

    /// Performs the action. Returns the bytes that it read or left in the file, so that two disks
    /// can be compared.
    fn act(&mut self, action: &Action) -> Result<Vec<u8>, std::io::ErrorKind> {
        let DiskWithFiles { disk, files } = self;
        let contents =
            |file: &Option<Box<dyn DiskFile>>| file.as_ref().map_or(vec![], |it| read(&**it));
        let result = match *action {
            Action::Create(file) => disk.create(NAMES[file]).map(|new| {
                files[file] = Some(new);
                vec![]
            }),
            Action::Open(file) => disk.open(NAMES[file]).map(|again| {
                files[file] = Some(again);
                contents(&files[file])
            }),
            Action::Write { file, offset, length, byte } => {
                let Some(open) = &mut files[file] else { return Ok(vec![]) };
                let data: Vec<u8> =
                    (0..length).map(|at| byte.wrapping_add((at / 7) as u8)).collect();
                open.write_at(offset, &data).map(|()| read(&**open))
            }
            Action::WriteZeroes { file, offset, length } => {
                let Some(open) = &mut files[file] else { return Ok(vec![]) };
                open.write_zeroes(offset, length).map(|()| read(&**open))
            }
            Action::Read { file, offset, length } => {
                let mut bytes = vec![1; length];
                // Skip empty reads: beyond the end of the file, they may succeed or fail.
                match &files[file] {
                    Some(open) if 0 < length => open.read_at(offset, &mut bytes).map(|()| bytes),
                    _ => Ok(vec![]),
                }
            }
            Action::Sync(file) => {
                files[file].as_mut().map_or(Ok(()), |it| it.sync()).map(|()| vec![])
            }
            Action::Rename(from, to) => disk.rename(NAMES[from], NAMES[to]).map(|()| {
                if from != to {
                    files[to] = files[from].take();
                }
                contents(&files[to])
            }),
            Action::Remove(file) => disk.remove(NAMES[file]).map(|()| {
                files[file] = None;
                vec![]
            }),
        };
        result.map_err(|error| error.kind())
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 500, failure_persistence: None, ..Default::default() })]

    #[test]
    fn encrypted_files_behave_like_plain_ones(actions in actions()) {
        let stored = SimulatedDisk::default();
        let mut encrypted = DiskWithFiles::new(open(&stored).unwrap());
        let mut plain = DiskWithFiles::new(Arc::new(SimulatedDisk::default()));
        for action in actions {
            prop_assert!(encrypted.act(&action) == plain.act(&action), "{:?}", action);
        }
        for dir in ["", "wal"] {
            prop_assert_eq!(encrypted.disk.list(dir).unwrap(), plain.disk.list(dir).unwrap());
        }
        // A newly opened disk sees the same contents.
        let again = open(&stored).unwrap();
        for (name, file) in NAMES.iter().zip(&plain.files) {
            if let Some(file) = file {
                prop_assert!(read(&*again.open(name).unwrap()) == read(&**file), "{}", name);
            }
        }
    }

    /// Overwrites or extends a synced file, then crashes. Each sector must have its old or its new
    /// contents, and the file length must lie between the old and the new length.
    #[test]
    fn a_crash_keeps_synced_data(
        synced_bytes in 0..1600_usize,
        offset in 0..1600_u64,
        length in 1..1200_usize,
    ) {
        let disk = SimulatedDisk::default();
        let mut file = open(&disk).unwrap().create("file").unwrap();
        file.write_at(0, &vec![1; synced_bytes]).unwrap();
        file.sync().unwrap();
        disk.sync_dir("").unwrap();
        let old = read(&*file);
        file.write_at(offset, &vec![2; length]).unwrap();
        let new = read(&*file);
        for (survivors, image) in disk.crash_images() {
            let mut file_after_crash = open(&image).unwrap().open("file").unwrap();
            let found = read(&*file_after_crash);
            prop_assert!((old.len()..=new.len()).contains(&found.len()), "{:?}", survivors);
            for (number, sector) in found.chunks(512).enumerate() {
                let same_sector_of = |bytes: &[u8]| {
                    let mut bytes = bytes.to_vec();
                    bytes.resize(new.len(), 0);
                    bytes[number * 512..][..sector.len()].to_vec()
                };
                let is_old_or_new =
                    sector == same_sector_of(&old) || sector == same_sector_of(&new);
                prop_assert!(is_old_or_new, "{:?}", survivors);
            }
            // Bytes that the crash left beyond the end must not reappear when the file grows.
            file_after_crash.write_at(4000, &[3]).unwrap();
            let grown = read(&*file_after_crash);
            prop_assert!(grown[found.len()..4000].iter().all(|it| *it == 0), "{:?}", survivors);
        }
    }
}

#[test]
fn nothing_can_be_read_without_the_secret() {
    let dir = tempfile::tempdir().unwrap();
    let text = b"the quick brown fox jumps over the lazy dog";
    {
        let files = Arc::new(FileDisk::open(dir.path()).unwrap());
        let disk: Arc<dyn Disk> = Arc::new(EncryptedDisk::open(files, SECRET).unwrap());
        let mut data = DataDir::open(Arc::clone(&disk), Some("secretive"), 7).unwrap();
        data.form(ClusterId(8)).unwrap();
        for name in ["one", "two"] {
            let mut file = disk.create(name).unwrap();
            for offset in [0, 512, 1024, 5120, 300_032] {
                file.write_at(offset, text).unwrap();
            }
        }
    }
    let mut sectors = BTreeSet::new();
    for name in ["one", "two", META] {
        let stored = std::fs::read(dir.path().join(name)).unwrap();
        for secret in [&text[..5], &text[20..25], b"secretive", b"RAFTMETA"] {
            assert!(!stored.windows(secret.len()).any(|it| it == secret), "{name}");
        }
        let used = stored.chunks(512).filter(|sector| sector.iter().any(|it| *it != 0));
        sectors.extend(used.map(<[u8]>::to_vec));
    }
    // The distinct sectors are: 3 with the salt of a file, 2 with the length of a file ("one" and
    // "two" are equally long), 5 with the data of "one", 5 with the data of "two" (the same text,
    // encrypted differently), and 1 with the data of META.
    assert_eq!(sectors.len(), 3 + 2 + 5 + 5 + 1);

    let files = Arc::new(FileDisk::read_only(dir.path()));
    let disk = EncryptedDisk::open(files, SECRET).unwrap();
    assert_eq!(Meta::load(&disk).unwrap().unwrap().name, "secretive");
    assert_eq!(disk.list("").unwrap(), [LOCK, META, "one", "two"]);
}

/// Starts a node three times. The first time, the process is killed during startup. The second
/// time, it may see file names that are not durable yet, and the power fails during startup. The
/// third start must succeed. The test tries every disk operation as the point of each crash.
#[test]
fn crashes_while_the_directory_is_created_are_survived() {
    let start = |disk: &SimulatedDisk| DataDir::open(open(disk)?, Some("node1"), 7).map(|_| ());
    let uninterrupted = SimulatedDisk::default();
    start(&uninterrupted).unwrap();
    let mut image_count = 0;
    for (first, second) in
        (0..=uninterrupted.ops()).flat_map(|it| (0..=uninterrupted.ops()).map(move |at| (it, at)))
    {
        let disk = SimulatedDisk::default();
        for operations in [first, second] {
            disk.end_processes();
            disk.stop_after_ops(Some(operations));
            let _ = start(&disk);
        }
        for (survivors, image) in disk.crash_images() {
            image_count += 1;
            for again in [image.clone(), image.durable_image()] {
                let case = format!("{first} and {second} operations, {survivors:?} survive");
                start(&again).unwrap_or_else(|error| panic!("{case}: {error}"));
            }
        }
    }
    assert!(1000 < image_count, "there were only {image_count} images");
}

#[test]
fn a_wrong_missing_or_unexpected_secret_is_refused_and_changes_nothing() {
    let open_error = |disk: &SimulatedDisk, secret: &[u8]| {
        let (paths, ops) = (disk.paths(), disk.ops());
        let error =
            EncryptedDisk::open(Arc::new(disk.clone()), secret).err().expect("must be refused");
        assert_eq!((disk.paths(), disk.ops()), (paths, ops), "{error}");
        error
    };
    let encrypted = SimulatedDisk::default();
    drop(DataDir::open(open(&encrypted).unwrap(), None, 7).unwrap());
    let error = open_error(&encrypted, &[4; 32]);
    assert!(matches!(&error, StorageError::WrongSecret { file } if file == KEY), "{error}");
    let error = open_error(&encrypted, &[3; 31]);
    assert!(matches!(error, StorageError::ShortSecret { bytes: 31, bytes_min: 32 }), "{error}");

    // Opening without a secret is refused, even if there is no META file yet.
    let only_key = SimulatedDisk::default();
    open(&only_key).unwrap();
    for disk in [&encrypted, &only_key] {
        let error = DataDir::open(Arc::new(disk.clone()), None, 7).err().expect("must be refused");
        assert!(matches!(&error, StorageError::Encrypted { file } if file == KEY), "{error}");
    }

    let plain = SimulatedDisk::default();
    drop(DataDir::open(Arc::new(plain.clone()), None, 7).unwrap());
    let error = open_error(&plain, SECRET);
    assert!(matches!(&error, StorageError::NotEncrypted { found, .. } if found == META), "{error}");
    assert!(DataDir::open(Arc::new(plain), None, 7).is_ok());

    // Another process may be creating a directory that is not encrypted.
    let in_use = SimulatedDisk::default();
    let _lock = in_use.lock(LOCK, "12").unwrap();
    let error = open_error(&in_use, SECRET);
    assert!(matches!(error, StorageError::Locked { .. }), "{error}");
}

/// The file KEY only verifies the secret; no encryption key is derived from it. So the KEY of
/// another directory with the same secret can replace it.
#[test]
fn a_lost_key_file_is_replaced_by_that_of_another_directory() {
    let (disk, other) = (SimulatedDisk::default(), SimulatedDisk::default());
    let meta = DataDir::open(open(&disk).unwrap(), None, 7).unwrap().meta().clone();
    open(&other).unwrap();
    disk.remove(KEY).unwrap();
    assert!(matches!(open(&disk), Err(StorageError::NotEncrypted { .. })));
    disk.put(KEY, &other.contents(KEY).unwrap());
    assert_eq!(Meta::load(&*open(&disk).unwrap()).unwrap(), Some(meta));
}
