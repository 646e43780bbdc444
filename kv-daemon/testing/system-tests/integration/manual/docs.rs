//! Runs the commands of the pages in `docs/`, by the rules in `pages.rs` of `kv-test-support`.
//!
//! `PAGE=carp.md cargo test -p system-tests the_docs` runs only that page.

use std::fs;

use crate::support::budget;
use crate::support::etcd::{has_etcd_and_etcdctl, is_installed};
use crate::support::pages::{page_paths, run_page};
use crate::support::paths::workspace_root;
use crate::support::sandbox::Sandbox;

#[test]
fn the_docs_are_correct() {
    budget::reserve(6);
    let mut pages = page_paths();
    pages.retain(|page| *page != workspace_root().join("README.md"));
    if let Some(selected_page) = std::env::var_os("PAGE") {
        pages.retain(|page| page.ends_with(&selected_page));
    }
    assert!(!pages.is_empty(), "there is no such page");
    let can_move = || {
        has_etcd_and_etcdctl()
            && is_installed("etcdutl", &["version"])
            && is_installed("timeout", &["10", "true"])
    };
    pages.retain(|page| !page.ends_with("move-from-etcd.md") || can_move());
    pages.retain(|page| {
        !page.ends_with("regular-backups.md") || is_installed("restic", &["version"])
    });
    pages.iter().for_each(|page| run_page(page));
}

/// With the names swapped, each key belongs once to the cluster that is asked, and once to the other.
#[test]
fn the_recipes_work_with_two_clusters() {
    let page = fs::read_to_string(workspace_root().join("docs/recipes.md")).unwrap();
    let (_, recipes) = page.split_once("## A lock").unwrap();
    for (asked, other) in [("a", "b"), ("b", "a")] {
        let setup = format!(
            "```sh server\ncargo run -- --cluster-name {asked}\n```\n\
             ```sh server\ncargo run -- --port 8002\n```\n\
             ```sh\nkv carp add {other} --url http://127.0.0.1:8002\n```"
        );
        let sandbox = Sandbox::new();
        fs::write(sandbox.path("recipes.md"), setup + recipes).unwrap();
        run_page(&sandbox.path("recipes.md"));
    }
}

#[test]
fn the_single_node_keeps_its_data_after_a_restart() {
    let runs = (1..=3).map(|it| format!("cargo run --quiet --example single_node  # runs: {it}\n"));
    let sandbox = Sandbox::new();
    fs::write(sandbox.path("page.md"), format!("```sh\n{}```", String::from_iter(runs))).unwrap();
    run_page(&sandbox.path("page.md"));
}
