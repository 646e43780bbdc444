//! Tests how a node serves the files of its web page. The tests that use the page in a browser are
//! in the `web_*` modules.

use crate::support::one_node::OneNode;

#[test]
fn the_page_and_its_files_have_a_strict_content_security_policy() {
    let node = OneNode::start("");
    for (path, content_type) in
        [("/ui", "text/html"), ("/ui/main.js", "text/javascript"), ("/ui/page.css", "text/css")]
    {
        let response = node.get(path);
        assert!(response.header("content-type").starts_with(content_type), "{response:?}");
        assert_eq!(response.header("x-content-type-options"), "nosniff");
        let policy = response.header("content-security-policy");
        assert!(policy.starts_with("default-src 'none';") && !policy.contains("unsafe"), "{path}");
    }
    assert_eq!(node.get("/ui/").header("location"), "../ui");
    for path in ["/ui/mod.rs", "/ui/../ui/main.js", "/api/v1/ui"] {
        assert_eq!(node.get(path).problem_kind(), "no-route", "{path}");
    }
}

#[test]
fn the_page_can_be_turned_off() {
    let node = OneNode::start("--no-ui");
    for path in ["/ui", "/ui/main.js"] {
        let response = node.get(path);
        assert!(response.status == 404 && response.text().contains("--no-ui"), "{response:?}");
    }
}
