//! The programs read files as people save them, and say what they cannot read, without its secrets.

use std::fs;

use serde_json::json;

use crate::support::daemon::Setup;
use crate::support::kv::{KvOutput, kv_command, kv_output};
use crate::support::one_node::OneNode;
use crate::support::sandbox::Sandbox;

/// Runs `kv` in the sandbox, and checks its exit code.
fn run(dir: &Sandbox, line: &str, code: i32) -> KvOutput {
    let mut command = kv_command(&line.split(' ').collect::<Vec<_>>());
    let output = kv_output(command.current_dir(dir.root()).output().unwrap());
    assert_eq!(output.code, Some(code), "{line}: {}", output.stderr);
    output
}

fn write(dir: &Sandbox, name: &str, content: impl AsRef<[u8]>) {
    fs::create_dir_all(dir.path(name).parent().unwrap()).unwrap();
    fs::write(dir.path(name), content).unwrap();
}

fn utf16(text: &str) -> Vec<u8> {
    text.encode_utf16().flat_map(u16::to_le_bytes).collect()
}

/// As Notepad, PowerShell and old Macs save a text.
fn saved_forms(text: &str) -> [Vec<u8>; 3] {
    let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    [windows.clone().into(), utf16(&windows), text.replace('\n', "\r").into()]
}

/// Regression: a byte order mark dropped the first line, so that no tokens were required.
#[test]
fn every_setting_of_a_file_applies() {
    let dir = Sandbox::new();
    let flags = "--auth-file tokens --data-dir data/first --no-ui --advertise db:1 --quota 1GiB";
    let expected = run(&dir, &format!("serve --print-config {flags}"), 0).json();
    let env = "KV_AUTH_FILE=tokens\nkv_data_dir = data/first # the SSD\nKV_NO_UI=1\n\
        KV_ADVERTISE=\"http://db:1/\"\nKV_QUOTA=1 GiB\nKV_LEARNER=No\n";
    let json = r#"{"authFile": "tokens", "data-dir": "data/first", // the SSD
        "no_ui": "YES", "advertise": "db:1", "quota": "1Gi", "id": null,}"#;
    for (flag, text) in [("--env-file", env), ("--config-path", json)] {
        for content in saved_forms(text) {
            write(&dir, "f", content);
            let output = run(&dir, &format!("serve --print-config {flag} f"), 0);
            assert_eq!((&output.json(), &*output.stderr), (&expected, ""));
        }
    }
    let variables = [
        ("KV_PRINT_CONFIG", "On"),
        ("KV_LEARNER", "0"),
        ("KV_PEERS", "http://[::1]:1/ b = [::1]:2"),
    ];
    let output = kv_output(kv_command(&["serve", "--check"]).envs(variables).output().unwrap());
    assert_eq!(output.json()["peers"], json!(["[::1]:1", "b=[::1]:2"]));
}

#[test]
fn no_line_is_ignored_or_refused_without_its_place_and_cause() {
    let dir = Sandbox::new();
    for (flag, text, code, expected) in [
        ("--env-file", "KV_ID=a\nAUTH_FILE=t", 0, "f: line 2: AUTH_FILE is ignored"),
        ("--env-file", "KV_ID=a\nKV_ID=b", 0, "f: line 1: `KV_ID` is overridden"),
        ("--env-file", "KV_DATA_DIR=$HOME/d", 0, "f: line 1: `$` is not expanded"),
        (
            "--env-file",
            "export KV_ID=a KV_AUTH_FILE=t",
            2,
            "f: line 1: this value contains another",
        ),
        ("--env-file", "A=\"a\nKV_AUTH_FILE=t\nB=c\"", 2, "f: line 1: this value contains another"),
        ("--env-file", r#"KV_AUTH_FILE="a\new""#, 2, r"a\new"),
        ("--env-file", "KV_ENCRYPTION_KEY_FILE=secret+secret/secret+secret/secret0=", 2, "hidden"),
        ("--env-file", "\nKV_PORT=x", 2, "f: line 2 sets --port"),
        ("--env-file", "\nKV_PEERS=x", 2, "f: line 2 sets --peers"),
        ("--env-file", "KV_JOIN=http://me:secret@x:1", 2, "me:***@x:1"),
        ("--config", "{\n\"tokens\": true}", 2, "f: line 2: `tokens` needs --auth-file"),
        ("--auth-file", "# web\n\"secret\"", 2, "f: line 2: each token needs a JSON object"),
        (
            "--cluster-name a --carp",
            r#"{"carp":2,"name":"m","members":[{"id":"a","wieght":2}]}"#,
            0,
            "`wieght`",
        ),
        ("--cluster-name a --carp", "{}", 2, "not a shard map in JSON"),
    ] {
        write(&dir, "f", text);
        let message = run(&dir, &format!("serve --check {flag} f"), code).stderr;
        assert!(message.contains(expected) && !message.contains("secret"), "{message}");
    }
}

#[test]
fn a_file_that_is_no_text_is_refused_with_one_message() {
    let dir = Sandbox::new();
    for content in
        [&utf16("KV_ID=a")[..], b"\x1f\x8b\x08\0\0", b"# K\xf6ln", b"\xff\xfe\0\0K\0\0\0"]
    {
        write(&dir, "f", content);
        for flag in ["--env-file", "--config", "--auth-file", "--tls-key f --tls-cert"] {
            let message = run(&dir, &format!("serve --check {flag} f"), 2).stderr;
            assert!(message.contains("f: line 1: this is not text"), "{flag}: {message}");
            assert!(message.contains("unpack it, or save it as UTF-8"), "{flag}: {message}");
        }
    }
}

#[test]
fn printed_settings_can_be_read_again() {
    let dir = Sandbox::new();
    for flags in [
        "--http-port 7 --restore b --restore-alone",
        "--bind-address 127.0.0.1:7 --http-port 8 --grpc-port 9 --bootstrap --no-ui --heartbeat 9ms",
        "--join localhost:1 --learner --tls-cert a --tls-key b --tls-client-ca c --peer-cert d \
         --peer-key e --peer-ca f --auth-file g --encryption-key-file h --form-after 1s",
    ] {
        let printed = run(&dir, &format!("serve --print-config {flags}"), 0);
        write(&dir, "f", &printed.stdout);
        let again = run(&dir, "serve --print-config --config-path f", 0);
        assert_eq!((again.json(), &*again.stderr), (printed.json(), ""));
    }
}

/// Regression: a key on one line was logged whole.
#[test]
fn a_pem_key_is_read_as_it_is_saved_and_never_printed() {
    let dir = Sandbox::new();
    run(&dir, "dev certs certs", 0);
    let key = fs::read_to_string(dir.path("certs/node-key.pem")).unwrap();
    let check = "serve --check --tls-cert certs/node.pem";
    let other_key = run(&dir, &format!("{check} --tls-key certs/client-key.pem"), 2);
    assert!(other_key.stderr.contains("does not belong to the key certs/client-key.pem"));
    for content in saved_forms(&key).into_iter().chain([key.replace('\n', " \n  ").into()]) {
        write(&dir, "f", content);
        run(&dir, &format!("{check} --tls-key f"), 0);
    }
    for (flag, content, cause) in [
        ("--tls-key", key.replace("PRIVATE", "ENCRYPTED PRIVATE"), "password"),
        ("--tls-key", key.replace("-----\n", "\\n"), "five dashes"),
        ("--tls-key", key.replace('\n', "\\n"), "one line"),
        ("--tls-key", key.replace('\n', " "), "one line"),
        ("--tls-key", key.replace('\n', "?\n").replace("-?", "-"), "base64"),
        ("--tls-key", format!("{key:?}"), "no private key in PEM format"),
        ("--tls-key", key[..170].to_owned(), "cut short"),
        ("--env-file", format!("KV_TLS_KEY=\"{key}\""), "the path of a file"),
    ] {
        write(&dir, "f", content);
        let message = run(&dir, &format!("{check} {flag} f"), 2).stderr;
        assert!(message.contains(cause) && !message.contains(&key[100..110]), "{message}");
    }
}

#[test]
fn no_certificate_of_a_file_is_dropped_silently() {
    let dir = Sandbox::new();
    run(&dir, "dev certs certs", 0);
    let pem = fs::read_to_string(dir.path("certs/node.pem")).unwrap();
    let check = "serve --check --tls-cert f --tls-key certs/node-key.pem";
    for (content, code, expected) in [
        (format!("a remark\n{pem}# {}", pem.replace('\n', "\n# ")), 0, ""),
        (format!("{pem}{}", pem.replace("CERT", "TRUSTED CERT")), 0, "is ignored"),
        (format!("{pem}{}", pem.replace("CERTIFICATE", "X509 CRL")), 0, "is ignored"),
        (format!("{}{pem}", pem.trim_end()), 2, "a line of their own"),
        (format!("{pem}{}", &pem[1..]), 2, "five dashes"),
        (format!("{}\n{pem}", &pem[..92]), 2, "cut short"),
        (String::new(), 2, "no certificate in PEM format"),
    ] {
        write(&dir, "f", content);
        let message = run(&dir, check, code).stderr;
        assert!(message.contains(expected), "{message}");
    }
}

#[test]
fn tokens_transactions_and_maps_are_read_as_they_are_saved() {
    let dir = Sandbox::new();
    write(&dir, "tokens", &saved_forms("# our tokens")[1]);
    let token = run(&dir, "token new me --role admin --file tokens", 0).text().replace('\n', "\r");
    let node =
        OneNode::start(&format!("--cluster-name a --auth-file {}", dir.path("tokens").display()));
    for content in
        saved_forms("// first\n{\"success\":[{\"put\":{\"key\":\"a\",\"value\":\"#\"}},]}")
    {
        write(&dir, "f", content);
        assert_eq!(
            run(&dir, &format!("-p {} --token {token} txn f", node.port()), 0).json()["succeeded"],
            true
        );
    }
    for content in saved_forms("# map\n{\"carp\":2,\"name\":\"m\",\"members\":[{\"id\":\"a\"}]}") {
        write(&dir, "f", &content);
        run(&dir, "serve --check --cluster-name a --carp f", 0);
        let authorization = format!("Authorization: Bearer {}", token.trim());
        assert_eq!(node.request("PUT", "/carp?dry_run", &[&authorization], &content).status, 200);
    }
}

/// Regression: a new node took `wal/lost+found` for the log of a lost META.
#[test]
fn foreign_files_and_a_key_file_that_was_saved_again_do_not_stop_a_node() {
    let dir = Sandbox::new();
    let setup = Setup::new(dir.root(), "a", dir.reserve_port());
    for folder in ["", "wal", "snap"].map(|it| setup.data_dir.join(it)) {
        fs::create_dir_all(folder.join("lost+found")).unwrap();
        fs::create_dir(folder.join(".sync.tmp")).unwrap();
        fs::write(folder.join("._0000000001.log"), "x").unwrap();
    }
    for line_end in ["\n", "\r\n"] {
        write(&dir, "key", "k".repeat(32) + line_end);
        let mut command = setup.command();
        command.arg("--encryption-key-file").arg(dir.path("key"));
        let mut node = setup.start_with_command(command);
        node.wait_ready();
        assert_eq!(node.read_value("/kv/a").is_some(), line_end == "\r\n");
        node.put("/kv/a", b"1");
        node.terminate();
    }
}

/// Regression: with a byte order mark, `--replace` deleted the first key of the file.
#[test]
fn an_import_changes_nothing_in_a_dry_run_and_replaces_nothing_in_doubt() {
    let (dir, node) = (Sandbox::new(), OneNode::start(""));
    let kv = |line: &str, code| run(&dir, &format!("-p {} {line}", node.port()), code);
    for name in ["tree/name", "tree/old/x", "tree/same", "tree/.git/HEAD"] {
        write(&dir, name, "1");
    }
    kv("import tree --prefix app/", 0);
    write(&dir, "f", "\u{feff}app/name\tBlue shop\r\napp/path\tC:\\\\dir\r\napp/same\t1\r\n");
    assert!(kv("import f --replace app/ -q", 1).stderr.contains("f: line 2: backslashes"));
    assert_eq!(
        kv("import f --replace app/ --from list --dry-run", 0).text(),
        "change\tapp/name\tBlue shop\ncreate\tapp/path\tC:\\\\dir\ndelete\tapp/old/x\t\n"
    );
    assert_eq!(kv("list", 0).text(), "app/name\t1\napp/old/x\t1\napp/same\t1\n");
    kv("import f --replace app/ --from list --yes", 0);
    assert_eq!(kv("list", 0).text(), "app/name\tBlue shop\napp/path\tC:\\\\dir\napp/same\t1\n");

    for (key, value) in
        [("007", &b"=1+1"[..]), ("%ff", b"\0"), ("%20", b"'a\n\"b\", "), ("key", b"value")]
    {
        node.put(&format!("/kv/{key}"), value);
    }
    let csv = kv("export --format csv", 0);
    assert!(csv.text().contains(r#""'007","'=1+1""#));
    write(&dir, "f", csv.stdout);
    let summary = "would create 0 keys, change 0, delete 0 and leave 7 unchanged; unchanged keys are written again with the same value\n";
    assert_eq!(kv("import f --dry-run", 0).stderr, summary);
}
