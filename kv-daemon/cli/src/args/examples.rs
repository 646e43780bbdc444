//! `--help` examples for the commands that do not define their own with `after_help`.

use clap::Command;

/// Pairs of a subcommand path, such as `lease grant`, and the examples for that subcommand.
const EXAMPLES: &[(&str, &str)] = &[
    ("put", "kv put color blue\n    kv put color red --if-rev 7\n    kv put session 1 --ttl 30s"),
    ("get", "kv get color\n    kv get color --at 7"),
    ("delete", "kv delete color\n    kv delete old/ --prefix --dry-run"),
    ("history", "kv history color\n    kv history app/ --prefix"),
    (
        "undo",
        "kv undo 7 --dry-run\n    kv undo a=12,b=7 --prefix app/flags/\n    kv undo --to 6 color",
    ),
    ("du", "kv du\n    kv du app/"),
    ("top", "kv top --limit 5"),
    ("quota", "kv quota set pay/ 200MiB\n    kv quota list"),
    ("quota set", "kv quota set pay/ 200MiB"),
    ("quota list", "kv quota list"),
    ("quota remove", "kv quota remove pay/"),
    ("list", "kv list app/ --keys"),
    ("cas", "kv cas color blue red"),
    ("incr", "kv incr visits 10\n    kv incr requests/ada --ttl 1m --keep-ttl"),
    ("carp", "kv carp show\n    kv carp add c --url http://c1.example:8001"),
    ("bench", "kv bench --clients 64 --read-ratio 0.9"),
    ("check", "kv check consistency"),
    ("doctor", "kv -p 8001 doctor"),
    ("shell", "kv -p 8001 shell"),
    ("completions", "source <(kv completions bash)"),
    ("man", "kv man /usr/local/share/man/man1"),
    ("from-etcd", "kv from-etcd /etc/default/etcd\n    kv from-etcd -- --name a --data-dir a.etcd"),
    ("probe", "kv probe --metrics-port 9001"),
    ("health", "kv health --format json"),
    ("cluster-status", "kv -p 8001 cluster-status"),
    ("member", "kv member add node4 db4.example:8001"),
    ("leader", "kv leader\n    kv leader transfer node2"),
    ("snapshot", "kv -p 8001 snapshot --timeout 1m"),
    ("upgrade", "kv upgrade status\n    kv upgrade finish"),
    ("upgrade status", "kv -p 8001 upgrade status"),
    ("upgrade finish", "kv -p 8001 upgrade finish"),
    ("recover", "kv recover data/node1 data/node2"),
    ("dev", "kv dev up --clusters 3"),
    ("join-cluster", "kv join-cluster -p 3002 --known-cluster-node 127.0.0.1:3001"),
    ("serve", "kv serve --id node1 --port 8001"),
    ("lease grant", "kv lease grant 30s"),
    ("lease keepalive", "kv lease keepalive 7"),
    ("lease show", "kv lease show 7"),
    ("lease revoke", "kv lease revoke 7\n    kv lease revoke --user pay-api"),
    ("lease list", "kv lease list"),
    ("backup verify", "kv backup verify all.backup"),
    ("carp show", "kv carp show --svg slots.svg"),
    ("carp route", "kv carp route color"),
    ("carp add", "kv carp add c --url http://c1.example:8001,http://c2.example:8001"),
    ("carp drain", "kv carp drain c --dry-run"),
    ("carp remove", "kv carp remove c"),
    ("carp weight", "kv carp weight c 2 --yes --no-wait"),
    ("carp move", "kv carp move '{user:7}' c --dry-run"),
    ("carp forget", "kv carp forget c --accept-data-loss"),
    ("carp moves", "kv carp moves --watch"),
    ("carp limit", "kv carp limit 64MiB"),
    ("carp pause", "kv carp pause"),
    ("carp resume", "kv carp resume"),
    ("carp attach", "kv -p 8041 carp attach cluster-2=127.0.0.1:8041"),
    ("carp adopt", "kv -p 8011 carp adopt a"),
    ("carp cancel", "kv carp cancel"),
    ("carp plan", "kv carp plan drain c --out carp.json"),
    ("carp plan add", "kv carp plan add c --url http://c1.example:8001"),
    ("carp plan drain", "kv carp plan drain c"),
    ("carp plan remove", "kv carp plan remove c"),
    ("carp plan weight", "kv carp plan weight c 2"),
    ("carp apply", "kv carp apply carp.json"),
    ("carp stats", "kv carp stats --top 10"),
    ("carp check", "kv carp check"),
    ("carp distribution", "kv carp distribution"),
    ("carp new", "kv carp new --member a=http://a1:8001 --member b=http://b1:8001"),
    ("carp draft", "kv carp draft hash color"),
    ("carp draft hash", "kv carp draft hash color --member a"),
    ("carp draft route", "kv carp draft route color --member a --member b=2"),
    ("carp draft table", "kv carp draft table --member a1:8001 --member b1:8001=2"),
    ("check consistency", "kv check consistency"),
    ("check perf", "kv check perf"),
    ("debug log", "kv debug log data/node1"),
    ("debug keys", "kv debug keys data/node1"),
    ("member list", "kv member list"),
    ("member add", "kv member add node4 db4.example:8001 --learner"),
    ("member promote", "kv member promote node4"),
    ("member remove", "kv member remove node4"),
    ("auth", "kv auth enable > root.token\n    export KV_TOKEN=$(cat root.token)"),
    ("role", "kv role grant pay write pay/\n    kv role grant pay read shared/"),
    ("user", "kv user add pay-api --role pay\n    kv user token pay-api --ttl 90d > pay.token"),
    ("auth enable", "kv auth enable"),
    ("auth disable", "kv auth disable"),
    ("auth status", "kv auth status"),
    ("auth whoami", "kv auth whoami"),
    ("role grant", "kv role grant pay write pay/"),
    ("role revoke", "kv role revoke pay write pay/"),
    ("role add", "kv role add pay"),
    ("role delete", "kv role delete pay"),
    ("role list", "kv role list"),
    ("role show", "kv role show pay"),
    ("user add", "kv user add pay-api --role pay"),
    ("user delete", "kv user delete pay-api"),
    ("user list", "kv user list"),
    ("user show", "kv user show pay-api"),
    ("user grant", "kv user grant ada root"),
    ("user revoke", "kv user revoke ada root"),
    ("user password", "kv user password ada"),
    ("user token", "kv user token pay-api --ttl 90d"),
    ("user revoke-token", "kv user revoke-token 3f9a1c0e5b7d2468"),
    ("token new", "kv token new web --role write --prefix app/"),
    ("token list", "kv token list"),
    ("token revoke", "kv token revoke web"),
    ("leader transfer", "kv leader transfer node2"),
    ("dev up", "kv dev up --clusters 3 --detach"),
    ("dev down", "kv dev down"),
    ("dev status", "kv dev status"),
    ("dev certs", "kv dev certs certs db1.example db2.example"),
];

/// Appends each entry of `EXAMPLES` to the help of its subcommand.
pub fn add_to_help(mut command: Command) -> Command {
    for (path, example) in EXAMPLES {
        let names: Vec<&str> = path.split(' ').collect();
        command = with_example(command, &names, example);
    }
    command
}

/// Adds the example to the subcommand at the path `names`.
fn with_example(command: Command, names: &[&str], example: &str) -> Command {
    match names.split_first() {
        Some((name, rest)) => command.mut_subcommand(name, |it| with_example(it, rest, example)),
        None => command.after_help(format!("Example:\n    {example}")),
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::args::Args;

    #[test]
    fn every_command_has_an_example() {
        fn check_subcommands(parent: &Command) {
            for command in parent.get_subcommands() {
                let help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
                assert!(help.contains("Example"), "{} {}", parent.get_name(), command.get_name());
                check_subcommands(command);
            }
        }
        check_subcommands(&add_to_help(Args::command()));
    }

    #[test]
    fn the_examples_of_nested_commands_are_valid() {
        let nested = EXAMPLES.iter().filter(|(path, _)| path.contains(' '));
        for example in nested.flat_map(|(_, text)| text.lines()).map(str::trim) {
            let parsed = Args::command().try_get_matches_from(example.split(' '));
            assert!(parsed.is_ok(), "{example}: {parsed:?}");
        }
    }
}
