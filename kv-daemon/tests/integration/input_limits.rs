//! No file or pipe is read without a limit, and a dry run of an import does not ask about each key.

use std::fs::File;
use std::io::Write;
use std::process::Command;

use crate::support::kv::{KvOutput, kv_at, kv_command, kv_ok, kv_output};
use crate::support::one_node::OneNode;
use crate::support::sandbox::Sandbox;

/// Runs `kv` in the sandbox with so many MiB of address space, and with as few threads on any machine.
fn run_with_memory(mib: u64, dir: &Sandbox, line: &str) -> KvOutput {
    let (kv, mut shell) = (kv_command(&Vec::from_iter(line.split(' '))), Command::new("/bin/sh"));
    shell
        .args(["-c", &format!("ulimit -v {} && exec \"$0\" \"$@\"", mib << 10)])
        .arg(kv.get_program());
    shell.args(kv.get_args()).env_clear().env("TOKIO_WORKER_THREADS", "1");
    shell.envs(kv.get_envs().filter_map(|(name, value)| Some((name, value?))));
    kv_output(shell.current_dir(dir.root()).output().unwrap())
}

/// Regression: up to 2 GiB were read, and a key file without any limit.
#[test]
fn a_file_without_an_end_is_refused_with_its_flag_and_its_limit() {
    let dir = Sandbox::new();
    assert_eq!(run_with_memory(1000, &dir, "dev certs .").code, Some(0));
    for (line, limit) in [
        ("serve --check --config-path", "4MiB"),
        ("serve --check --env-file", "4MiB"),
        ("serve --check --auth-file", "32MiB"),
        ("serve --check --encryption-key-file", "16MiB"),
        ("serve --check --cluster-name a --carp", "8MiB"),
        ("serve --check --tls-cert node.pem --tls-key", "16MiB"),
        ("serve --check --peer-cert node.pem --peer-key node-key.pem --peer-ca", "16MiB"),
        ("status --ca", "16MiB"),
        ("token list --file", "32MiB"),
        ("carp show --map", "8MiB"),
    ] {
        let output = run_with_memory(1000, &dir, &format!("{line} /dev/zero"));
        let flag = line.rsplit(' ').next().unwrap();
        let expected = format!("{flag} /dev/zero: it is larger than {limit}, the limit for");
        assert!(output.code != Some(0) && output.stderr.contains(&expected), "{line}: {output:?}");
    }
}

/// Regression: a line could have 6 GiB, and `kv` aborted when it copied one.
#[test]
fn a_long_line_is_refused_by_the_limit_of_the_server_or_for_lack_of_memory() {
    let dir = Sandbox::new();
    let mut file = File::create(dir.path("f")).unwrap();
    file.write_all(b"a\t1\nb\t").and_then(|()| file.set_len(400_000_000)).unwrap();
    for (limit, cause) in [
        ("1MiB", "line 2: the line or record is larger than 6MiB"),
        ("1GiB", "line 2: there is not enough memory"),
    ] {
        let node = OneNode::start(&format!("--max-value-size {limit}"));
        let output =
            run_with_memory(600, &dir, &format!("-p {} import f --from lines", node.port()));
        assert!(output.code == Some(1) && output.stderr.contains(cause), "{output:?}");
        assert_eq!(node.get("/kv/a").status, 404);
    }
}

#[test]
fn a_dry_run_of_an_import_reads_the_keys_of_a_batch_together() {
    let (node, dir) = (OneNode::start(""), Sandbox::new());
    let lines = String::from_iter((0..100).map(|it| format!("k{it}\t1\n")));
    std::fs::write(dir.path("f"), format!("{lines}l\t1\nnew\t1\nt\t1\n")).unwrap();
    kv_ok(node.port(), "import -", &lines);
    node.request("POST", "/leases", &[], br#"{"ttl":"1h","id":7}"#);
    node.put("/kv/k7", b"2");
    node.put("/kv/l?lease=7", b"1");
    let check = |flags: &str, last_line: &str| {
        let line = format!("--verbose import {} --dry-run{flags}", dir.path("f").display());
        let output = kv_at(node.port(), &line);
        assert_eq!(output.text(), format!("change\tk7\t1\ncreate\tnew\t1\n{last_line}"));
        assert!(output.stderr.contains("/txn") && !output.stderr.contains("/kv/"), "{output:?}");
    };
    check("", "create\tt\t1\n");
    node.put("/kv/t?ttl=1h", b"1");
    check("", "change\tt\t1\tbecomes permanent\n");
    check(" --keep-ttl", "");
}

#[test]
fn a_dry_run_of_an_import_reads_old_values_that_exceed_one_answer() {
    let node = OneNode::start("");
    ["k0", "k1"].iter().for_each(|it| _ = node.put(&format!("/kv/{it}"), &vec![b'v'; 4200 << 10]));
    let lines = String::from_iter((0..20).map(|it| format!("k{it}\t1\n")));
    let summary = kv_ok(node.port(), "import - --dry-run", &lines).stderr;
    assert!(summary.contains("would create 18 keys, change 2,"), "{summary}");
}

/// An answer may have any size if only its last key has a value.
#[test]
fn a_dry_run_of_an_import_reads_a_large_old_value_by_itself() {
    let (node, dir) = (OneNode::start(""), Sandbox::new());
    node.put("/kv/z", &vec![b'v'; 9 << 20]);
    let lines = String::from_iter((0..20).map(|it| format!("k{it}\t1\n")));
    std::fs::write(dir.path("f"), lines + "z\t1\n").unwrap();
    let line = format!("--verbose import {} --dry-run", dir.path("f").display());
    let log = kv_at(node.port(), &line).stderr;
    assert!(log.contains("would create 20 keys, change 1,") && log.contains("/kv/z"), "{log}");
}
