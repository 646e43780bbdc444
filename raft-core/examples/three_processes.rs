//! A replicated list of words, as three processes over TCP. Type a word to add it, or an empty line
//! to see all words. You can kill any one process, delete its directory and start it again, and no
//! word is lost. Type `?` to see whether a node votes.
//!
//! ```text
//! ALL="127.0.0.1:7001 127.0.0.1:7002 127.0.0.1:7003"
//! cargo run --example three_processes -- data/1 127.0.0.1:7001 $ALL
//! cargo run --example three_processes -- data/2 127.0.0.1:7002 $ALL
//! cargo run --example three_processes -- data/3 127.0.0.1:7003 $ALL
//! cargo run --example three_processes -- data/4 127.0.0.1:7004 --join $ALL
//! ```

#![allow(clippy::print_stdout, reason = "an example shows what it does")]

use std::error::Error;

use raft_core::prelude::*;

#[derive(Default, serde::Serialize, serde::Deserialize)]
struct WordList(Vec<String>);

impl TypedState for WordList {
    type Command = String;
    type Reply = usize;

    fn apply(&mut self, word: String) -> usize {
        self.0.push(word);
        self.0.len()
    }
}

fn main() -> Result<(), Box<dyn Error>> {
    run(&std::env::args().skip(1).collect::<Vec<_>>())
}

pub(crate) fn run(args: &[String]) -> Result<(), Box<dyn Error>> {
    let [dir, address, member_addresses @ ..] = args else {
        return Err("usage: three_processes DIRECTORY OWN_ADDRESS [--join] ALL_ADDRESSES...".into());
    };
    let (state, transport) = (Typed::new(WordList::default()), TcpTransport::bind(address)?);
    let options = match member_addresses {
        [flag, members @ ..] if flag == "--join" => MemberOptions::join(members),
        members => MemberOptions::form(members),
    };
    // Depending on what `dir` contains and what the other members answer, this call forms the
    // cluster, restarts this member, or joins in place of a member that has lost its disk.
    let node = Node::open_member(dir, options, state, transport)?;
    println!("ready: {}", node.id());
    for line in std::io::stdin().lines() {
        match line?.trim() {
            "" => println!("words: {}", node.read(|words| words.0.join(" ")).wait()?),
            "?" => println!("{}", node.standing()),
            word => match node.submit(word.to_owned()).wait() {
                Ok(word_count) => println!("added: word {word_count}"),
                Err(error) => println!("failed: {error}"),
            },
        }
    }
    Ok(node.stop()?)
}
