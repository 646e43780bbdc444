//! A replicated redb database that counts words, as three processes over TCP. Type a word to count
//! it, or an empty line to see all counts.
//!
//! The database keeps itself on disk. Each transaction also stores the position of its command, so a
//! restart applies only the later ones. Snapshots are streamed, and serve new and lagging members.
//!
//! ```text
//! ALL="127.0.0.1:7001 127.0.0.1:7002 127.0.0.1:7003"
//! cargo run --example database -- data/1 127.0.0.1:7001 $ALL
//! cargo run --example database -- data/2 127.0.0.1:7002 $ALL
//! cargo run --example database -- data/3 127.0.0.1:7003 $ALL
//! ```

#![allow(clippy::print_stdout, reason = "an example shows what it does")]

use std::io::{Read, Write};
use std::path::Path;
use std::sync::Arc;

use raft_core::prelude::*;
use raft_core::streams::{SnapshotLoader, write_snapshot};
use raft_core::types::{Index, Term};
use redb::{
    Database, ReadTransaction, ReadableDatabase, ReadableTable, TableDefinition, WriteTransaction,
};

type Result<T, E = Box<dyn std::error::Error + Send + Sync>> = std::result::Result<T, E>;

const COUNTS: TableDefinition<&str, u64> = TableDefinition::new("counts");
/// The index and the term of the last applied entry.
const APPLIED: TableDefinition<(), (u64, u64)> = TableDefinition::new("applied");

struct WordCounts {
    database: Arc<Database>,
    applied_at_start: LogPosition,
    loader: SnapshotLoader,
    failure: Option<Malformed>,
}

impl WordCounts {
    fn open(file: &Path) -> Result<WordCounts> {
        let database = Arc::new(Database::create(file)?);
        let transaction = database.begin_write()?;
        let (index, term) =
            transaction.open_table(APPLIED)?.get(())?.map_or((0, 0), |it| it.value());
        // A crash at the end of a restore leaves contents without a position.
        if index == 0 {
            transaction.delete_table(COUNTS)?;
        }
        transaction.open_table(COUNTS)?;
        transaction.commit()?;
        let applied_at_start = LogPosition::new(Index(index), Term(term));
        Ok(WordCounts { database, applied_at_start, loader: Default::default(), failure: None })
    }

    /// Commits a change together with its position. An error fails the node.
    fn change(
        &mut self,
        at: LogPosition,
        change: impl FnOnce(&WriteTransaction) -> Result<u64>,
    ) -> u64 {
        let commit = || -> Result<u64> {
            let transaction = self.database.begin_write()?;
            let reply = change(&transaction)?;
            transaction.open_table(APPLIED)?.insert((), (at.index.0, at.term.0))?;
            transaction.commit()?;
            Ok(reply)
        };
        commit().inspect_err(|why| self.failure = Some(Malformed(why.to_string()))).unwrap_or(0)
    }
}

impl StateMachine for WordCounts {
    type Reply = u64;

    fn apply(&mut self, at: LogPosition, word: &Bytes) -> u64 {
        self.change(at, |transaction| {
            let (mut counts, word) =
                (transaction.open_table(COUNTS)?, String::from_utf8_lossy(word));
            let count = counts.get(&*word)?.map_or(0, |it| it.value()) + 1;
            counts.insert(&*word, count)?;
            Ok(count)
        })
    }

    fn applied_position(&self) -> Option<LogPosition> {
        Some(self.applied_at_start)
    }

    fn set_applied_position(&mut self, at: LogPosition) {
        self.change(at, |_| Ok(0));
    }

    fn snapshot(&self) -> Box<dyn SnapshotSource> {
        let view = self.database.begin_read();
        write_snapshot(move |output| dump(&view?, output))
    }

    fn restore(&mut self, step: RestoreStep) -> Result<(), Malformed> {
        let database = Arc::clone(&self.database);
        self.loader.step(step, move |input| load(&database, input)).map(drop)
    }

    fn failure(&self) -> Option<&Malformed> {
        self.failure.as_ref()
    }
}

/// Writes each word and its count as a JSON array.
fn dump(view: &ReadTransaction, output: &mut dyn Write) -> Result<()> {
    for row in view.open_table(COUNTS)?.iter()? {
        let (word, count) = row?;
        serde_json::to_writer(&mut *output, &(word.value(), count.value()))?;
    }
    Ok(())
}

/// Replaces the contents. They have no position until the node calls `set_applied_position`.
fn load(database: &Database, input: &mut dyn Read) -> Result<()> {
    let transaction = database.begin_write()?;
    transaction.delete_table(APPLIED)?;
    transaction.delete_table(COUNTS)?;
    let mut counts = transaction.open_table(COUNTS)?;
    for row in serde_json::Deserializer::from_reader(input).into_iter::<(String, u64)>() {
        let (word, count) = row?;
        counts.insert(&*word, count)?;
    }
    drop(counts);
    Ok(transaction.commit()?)
}

fn main() -> Result<()> {
    run(&std::env::args().skip(1).collect::<Vec<_>>(), NodeOptions::default())
}

pub(crate) fn run(args: &[String], node_options: NodeOptions) -> Result<()> {
    let [dir, address, members @ ..] = args else {
        return Err("usage: database DIRECTORY OWN_ADDRESS ALL_ADDRESSES...".into());
    };
    // The database and the log belong together: delete or move both, or neither.
    let dir = Path::new(dir);
    std::fs::create_dir_all(dir)?;
    let state = WordCounts::open(&dir.join("counts.redb"))?;
    let options = MemberOptions { node: node_options, ..MemberOptions::form(members) };
    let node = Node::open_member(dir.join("raft"), options, state, TcpTransport::bind(address)?)?;
    println!("ready: {}", node.id());
    for line in std::io::stdin().lines() {
        match line?.trim() {
            "" => {
                let view = node.read(|counts| counts.database.begin_read()).wait()??;
                dump(&view, &mut std::io::stdout())?;
                println!();
            }
            word => match node.submit_bytes(word.to_owned()).wait() {
                Ok(count) => println!("counted: {count}"),
                Err(error) => println!("failed: {error}"),
            },
        }
    }
    Ok(node.stop()?)
}
