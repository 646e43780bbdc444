use super::{read, translate};

fn translated(text: &str) -> Result<String, String> {
    translate::to_env_file(read::file(text)?)
}

#[test]
fn every_form_gives_the_same_settings() {
    let expected =
        "KV_ID=b\nKV_DATA_DIR='/my dir-kv'\nKV_PEER_CERT=p.pem\nKV_HOST=127.0.0.1\nKV_PORT=2379\n";
    for text in [
        "etcd --name b -data-dir '/my dir' \\\n  --enable-v2 --peer-cert-file=p.pem",
        "--name=b\n--data-dir='/my dir'\n--enable-v2=true\n--peer-cert-file=p.pem",
        "ETCD_NAME=b etcd --data-dir '/my dir' --enable-v2 --peer-cert-file p.pem",
        "# it's\nETCD_NAME=b\nexport ETCD_DATA_DIR=\"/my dir\"\nARGS='--enable-v2 --peer-cert-file p.pem'",
        "[Unit]\nDescription=it's\nEnvironment=ETCD_NAME=b \"ETCD_DATA_DIR=/my dir\"\n\
         ExecStart=/bin/etcd --enable-v2 \\\n --peer-cert-file p.pem",
        "name: b\nwal-dir:\ndata-dir: /my dir/\nenable-v2: true\npeer-transport-security:\n  cert-file: p.pem",
        "kind: Pod\nspec:\n containers:\n - env: [{name: ETCD_NAME, value: b}]\n   command:\n   - etcd\n   \
         - --data-dir=/my dir\n   args: [--enable-v2, --peer-cert-file, p.pem]",
    ] {
        let output = translated(text).unwrap();
        assert!(output.starts_with(expected), "{text}\n{output}");
        assert!(output.ends_with("ETCD_URL.\n# No counterpart: enable-v2.\n"), "{text}\n{output}");
    }
}

#[test]
fn all_members_but_one_join() {
    let cluster = "--initial-cluster b=http://b:1,a=http://a:1,c=http://c:1";
    let join = |flags: &str| {
        let output = translated(&format!("{cluster} {flags}")).unwrap();
        output.lines().find_map(|it| it.strip_prefix("KV_JOIN=")).unwrap_or_default().to_owned()
    };
    let members = ["--name a", "--name b", "--name a --initial-cluster-state existing"];
    assert_eq!(members.map(join), ["", "a:1,c:1", "b:1,c:1"]);
}

#[test]
fn what_needs_attention_is_named() {
    for (text, expected) in [
        ("--client-cert-auth", "KV_TLS_CLIENT_CA=\n"),
        ("--client-cert-auth", "names its user"),
        ("--name a", "users, roles and passwords"),
        ("--auth-token jwt", "signs its own logins"),
        ("--name a --initial-cluster a=http://a:1,b=http://b:1", "need KV_PEER_CERT"),
        ("--listen-client-urls https://[::1]:1", "KV_TLS_CERT=\n"),
        ("--trusted-ca-file ca --peer-trusted-ca-file ca", "a CA of their own"),
        ("--listen-client-urls http://10.0.0.1:1,http://localhost:1", "KV_HOST=10.0.0.1\n"),
        ("--listen-client-urls http://10.0.0.1:1,http://10.0.0.2:1", "KV_AUTH_FILE=\n"),
        ("--listen-client-urls http://[::]:1 --listen-metrics-urls http://[::1]:2", "Left out"),
        ("--data-dir /var/lib/etcd", "choose a directory inside it"),
        ("--auto-compaction-retention 1h30m0s", "KV_HISTORY_AGE=5400s"),
        ("--auto-compaction-retention 9 --auto-compaction-mode revision", "see --history-age"),
        ("--discovery-srv example.test", "--initial-cluster"),
        ("kind: Pod\nspec: {containers: [{envFrom: [a]}]}", "also reads the variables"),
        ("--name $HOSTNAME", "placeholder"),
        ("--election-timeout 1s", "whole number"),
        ("name: &a x\ndata-dir: *a", "line 2"),
        ("KV_PORT=1", "no settings of etcd"),
    ] {
        let (Ok(output) | Err(output)) = translated(text);
        assert!(output.contains(expected), "{text}: {output}");
    }
}

#[test]
fn a_node_that_would_refuse_the_clients_of_etcd_says_how_to_open_it() {
    for (flags, expected) in [
        (
            "https://10.0.0.1:1 --cert-file c",
            Some("kv auth enable on a node, or add KV_INSECURE=true"),
        ),
        ("http://10.0.0.1:1", Some("add certificates, or KV_INSECURE=true")),
        ("http://10.0.0.1:1,http://10.0.0.2:1", Some("--insecure to send its tokens")),
        ("https://10.0.0.1:1 --cert-file c --trusted-ca-file ca", None),
        ("https://127.0.0.1:1 --cert-file c", None),
    ] {
        let output = translated(&format!("--listen-client-urls {flags}")).unwrap();
        let remark = output.lines().find(|it| it.to_lowercase().contains("insecure"));
        assert_eq!(remark.is_some(), expected.is_some(), "{output}");
        assert!(
            remark.zip(expected).is_none_or(|(it, text)| it.starts_with('#') && it.contains(text)),
            "{output}"
        );
    }
}

#[test]
fn a_member_is_no_more_open_than_before_and_stays_in_its_volume() {
    let flags = "--name=a, --data-dir=/var/lib/etcd, --listen-client-urls=http://127.0.0.1:2379, \
        --listen-peer-urls=https://10.0.0.1:2380, --peer-client-cert-auth, --peer-cert-file=c, \
        --peer-key-file=k, --peer-trusted-ca-file=ca, \
        '--initial-cluster=a=https://10.0.0.1:2380,b=https://b:2380'";
    let container =
        format!("{{command: [etcd, {flags}], volumeMounts: [{{mountPath: /var/lib/etcd}}]}}");
    let output = translated(&format!("kind: Pod\nspec: {{containers: [{container}]}}")).unwrap();
    assert!(output.contains("KV_DATA_DIR=/var/lib/etcd/kv\n"), "{output}");
    assert!(output.contains("\nKV_AUTH_FILE=\n") && !output.contains("KV_INSECURE"), "{output}");
}
