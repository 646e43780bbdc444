//! Runs an `http` block of a page (see `pages.rs`) on a new node, whose flags follow the language.
//! Each request is sent exactly once.
//!
//! A request is `METHOD TARGET [-H HEADER]... [-d BODY]`, with the quotes of a shell. In it, `<3*ab>`
//! stands for `ababab`, and `$next` for that field of the previous answer. The comment after it,
//! which further comments may continue, has checks that are separated by ` | `:
//!
//! | check | holds if |
//! |---|---|
//! | `200`, `404 no-key` | the answer has this status, and is a problem of this kind |
//! | `etag: "2"` | the header has this value |
//! | `"ok\n"` | the body, with Rust's escapes, matches this text, in which `...` stands for any text |
//! | `{"count":3}` | the body is this JSON, with its fields in any order |
//! | `.items.0.key = "a"` | this part of the JSON has this value; a string may contain `...` |
//! | `.items.*.key = ["a",null]` | the elements of an array have these values |
//! | `no .outcome` | the JSON has no such part |
//!
//! JSON lines count as an array.

use serde_json::Value;

use super::http::Response;
use super::one_node::OneNode;
use super::pages::matches_pattern;

pub fn run(flags: &str, commands: &[(String, Option<String>)], location: &str) {
    // Form a cluster at once, without first waiting to be contacted by an existing one.
    let (node, mut last) = (OneNode::start(&format!("--form-after 0s {flags}")), None);
    for (request, checks) in commands {
        if !request.is_empty() {
            let next = last.map_or(Value::Null, |(_, it): (_, Response)| it.json()["next"].take());
            let line = request.replace("$next", next.as_str().unwrap_or("$next"));
            last = Some((request, send(&node, &expand_repetitions(&line))));
        }
        let (request, response) = last.as_ref().expect("a block begins with a request");
        for check in checks.iter().flat_map(|it| it.split(" | ")) {
            let body = String::from_utf8_lossy(&response.body);
            assert!(
                holds(check, response),
                "{location}: {request}\nexpected {check}\n{body}\n{response:?}"
            );
        }
    }
}

fn expand_repetitions(line: &str) -> String {
    let Some((before, rest)) = line.split_once('<') else { return line.to_owned() };
    let (repetition, after) = rest.split_once('>').expect("<count*text>");
    let (count, text) = repetition.split_once('*').expect("<count*text>");
    format!("{before}{}{}", text.repeat(count.parse().unwrap()), expand_repetitions(after))
}

fn send(node: &OneNode, line: &str) -> Response {
    let words = shlex::split(line).expect("all quotes are closed");
    let (mut headers, mut body) = (Vec::new(), "");
    for option in words[2..].chunks(2) {
        match option {
            [flag, header] if flag == "-H" => headers.push(header.as_str()),
            [flag, text] if flag == "-d" => body = text,
            _ => panic!("{line}: {option:?} is not an option"),
        }
    }
    node.request(&words[0], &words[1], &headers, body.as_bytes())
}

pub fn holds(check: &str, response: &Response) -> bool {
    let parse =
        |text| serde_json::from_str::<Value>(text).unwrap_or_else(|why| panic!("{text}: {why}"));
    let json = match response.header("content-type") {
        "application/x-ndjson; charset=utf-8" => response.text().lines().map(parse).collect(),
        _ => response.json(),
    };
    let (first_word, rest) = check.split_once(' ').unwrap_or((check, ""));
    if let Ok(status) = first_word.parse::<u16>() {
        response.status == status && (rest.is_empty() || response.problem_kind() == rest)
    } else if check.starts_with('"') {
        matches_pattern(check, &format!("\"{}\"", response.body.escape_ascii()))
    } else if check.starts_with('{') {
        json == parse(check)
    } else if let Some(name) = first_word.strip_suffix(':') {
        response.header(name) == rest
    } else if first_word == "no" {
        !json.is_null() && select(&json, rest).is_none()
    } else {
        match (select(&json, first_word), parse(rest.strip_prefix("= ").expect(check))) {
            (Some(Value::String(text)), Value::String(pattern)) => matches_pattern(&pattern, &text),
            (actual, expected) => actual == Some(expected),
        }
    }
}

/// The part of `json` at a path. Below a `*`, what is missing is null.
fn select(json: &Value, path: &str) -> Option<Value> {
    assert!(path.starts_with('.'), "{path:?} is not a path");
    let Some((array, rest)) = path.split_once(".*") else {
        return json.pointer(&path.replace('.', "/")).cloned();
    };
    let elements = json.pointer(&array.replace('.', "/"))?.as_array()?;
    Some(elements.iter().map(|it| select(it, rest)).collect())
}
