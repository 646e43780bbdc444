//! `/openapi.json` lists what the handlers take. `.ci/check-openapi` checks its schemas.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use crate::support::one_node::OneNode;

fn sources_in(path: &Path) -> String {
    match fs::read_dir(path) {
        Ok(entries) => entries.map(|it| sources_in(&it.unwrap().path())).collect(),
        Err(_) => fs::read_to_string(path).unwrap(),
    }
}

#[test]
fn the_document_has_every_parameter_and_header_that_the_handlers_name() {
    let document = OneNode::start("").get("/openapi.json").json();
    let (mut ids, mut names) = (BTreeSet::new(), BTreeSet::new());
    let paths = document["paths"].as_object().unwrap().values();
    for operation in paths.flat_map(|it| it.as_object().unwrap().values()) {
        assert!(ids.insert(operation["operationId"].as_str().unwrap()), "{operation}");
        let parameters = operation["parameters"].as_array().unwrap().iter();
        names.extend(parameters.map(|it| it["name"].as_str().unwrap().to_lowercase()));
        let headers = operation["responses"]["200"]["headers"].as_object().into_iter().flatten();
        names.extend(headers.map(|(name, _)| name.to_lowercase()));
    }
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let sources =
        ["src/front/http", "api/src/headers.rs"].map(|it| sources_in(&root.join(it))).concat();
    for function in ["take", "take_flag", "take_text", "take_number", "HeaderName::from_static"] {
        let calls = Vec::from_iter(sources.split(&format!("{function}(\"")).skip(1));
        assert!(!calls.is_empty(), "{function} is not called");
        for (name, _) in calls.iter().filter_map(|it| it.split_once('"')) {
            assert!(names.contains(name), "add `{name}` to its operation in `kv_api::openapi`");
        }
    }
}

#[test]
fn the_document_has_exactly_the_error_types_of_the_sources() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let read = |path| String::from_iter(sources_in(&root.join(path)).split_whitespace());
    let (http, refusals) = (read("src/front/http"), read("service/src/admin/refusal.rs"));
    let all = ["src", "api/src/headers.rs"].map(read).concat();

    // A type follows its status or class, as a literal or as a constant.
    let lists = [(&all, "Problem::new("), (&http, "(StatusCode::"), (&refusals, "(")];
    let lists = lists.into_iter().flat_map(|(source, start)| source.split(start).skip(1));
    let literals = lists.filter_map(|list| {
        let kind = list.split(',').nth(1).filter(|it| !it.contains(')'))?;
        let constant = || Some(all.split_once(&format!("const{kind}:&str=\""))?.1);
        kind.strip_prefix('"').or_else(constant)
    });
    let types: BTreeSet<_> = literals
        .chain(http.split("unavailable(\"").skip(1))
        .chain(all.split("\"urn:kv:").skip(1))
        .filter_map(|it| it.split(['"', '\\']).next())
        .filter(|it| it.chars().all(|c| c.is_ascii_lowercase() || c == '-'))
        .collect();

    let document = OneNode::start("").get("/openapi.json").json();
    let rows = document["info"]["description"].as_str().unwrap().split("\n| `").skip(1);
    let listed = BTreeSet::from_iter(rows.filter_map(|it| it.split('`').next()));
    let differences = Vec::from_iter(types.symmetric_difference(&listed));
    assert!(differences.is_empty(), "description.md and the sources differ in {differences:?}");
}
