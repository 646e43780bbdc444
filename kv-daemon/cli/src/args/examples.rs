//! `--help` examples for the commands that do not define their own with `after_help`.

use clap::Command;

const EXAMPLES: [(&str, &str); 20] = [
    ("put", "kv put color blue\n    kv put color red --if-rev 7\n    kv put session 1 --ttl 30s"),
    ("get", "kv get color"),
    ("delete", "kv delete color\n    kv delete old/ --prefix"),
    ("list", "kv list app/ --keys"),
    ("cas", "kv cas color blue red"),
    ("incr", "kv incr visits 10"),
    ("carp", "kv carp show\n    kv carp plan add c --url http://c1.example:8001"),
    ("bench", "kv bench --clients 64 --read-ratio 0.9"),
    ("check", "kv check consistency"),
    ("doctor", "kv -p 8001 doctor"),
    ("shell", "kv -p 8001 shell"),
    ("completions", "source <(kv completions bash)"),
    ("man", "kv man /usr/local/share/man/man1"),
    ("health", "kv health --format json"),
    ("cluster-status", "kv -p 8001 cluster-status"),
    ("member", "kv member add node4 db4.example:8001"),
    ("leader", "kv leader transfer node2"),
    ("recover", "kv recover data/node1 data/node2"),
    ("dev", "kv dev up --clusters 3"),
    ("serve", "kv serve --id node1 --port 8001"),
];

/// Appends each entry of `EXAMPLES` to the help of its subcommand.
pub fn add(mut command: Command) -> Command {
    for (name, example) in EXAMPLES {
        command = command
            .mut_subcommand(name, |command| command.after_help(format!("Example:\n    {example}")));
    }
    command
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::args::Args;

    #[test]
    fn every_command_has_an_example() {
        for command in add(Args::command()).get_subcommands() {
            let help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
            assert!(help.contains("Example"), "{}", command.get_name());
        }
    }
}
