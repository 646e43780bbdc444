//! All that a node serves, for the tests that must leave nothing out.

use std::collections::BTreeSet;

use super::rights::Caller;

/// The routes of `/openapi.json`, as in `GET /kv/{key}`, and the calls of `etcd.proto`, as in `KV/Range`.
pub fn routes_and_calls(port: u16) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    let openapi = Caller::nobody(port).expect(200, "GET /openapi.json").json();
    for (path, item) in openapi["paths"].as_object().unwrap() {
        let methods = item.as_object().unwrap().keys().filter(|it| *it != "parameters");
        names.extend(methods.map(|it| format!("{} {path}", it.to_uppercase())));
    }
    let mut service = "";
    for line in include_str!("../../../proto/etcd.proto").lines() {
        match Vec::from_iter(line.trim().split([' ', '(']))[..] {
            ["service", name, ..] => service = name,
            ["rpc", name, ..] => _ = names.insert(format!("{service}/{name}")),
            _ => {}
        }
    }
    names
}
