//! The settings that a JSON file or an env file contains.

use std::fs::File;

use kv_api::text::bounded::SETTINGS;
use kv_api::text::json::{self, Fields};
use kv_api::text::{self, at_line, env, is_blank};
use kv_service::etcd_flags::flag_of_variable;
use serde_json::Value;

/// A longer name is not quoted in a message: it may be a secret in base64, which ends with `=`.
const QUOTED_NAME_BYTES_MAX: usize = 21;

pub struct Setting {
    pub line: usize,
    /// The name of a flag or of an environment variable.
    pub name: String,
    /// `None` sets nothing.
    pub value: Option<String>,
}

/// Reads a JSON object whose keys are flag names:
/// `{"id": "node1", "port": 8001, "peers": ["localhost:8002"]}`.
pub fn read_json(file: File, warnings: &mut Vec<String>) -> Result<Vec<Setting>, String> {
    let text = json::read(file, &SETTINGS).map_err(|error| error.to_string())?;
    let expected = r#"expected one JSON object, like {"port": 8001}; NAME=VALUE needs --env-file"#;
    if !text.trim_start().starts_with('{') || json::values(&text)?.len() != 1 {
        return Err(expected.to_owned());
    }
    let (line_of, mut settings) = (json::line_finder(&text), Vec::new());
    for (name, value) in Fields::parse(&text)?.0 {
        let line = line_of(value);
        let to_text = |value: &Value| match value {
            Value::String(text) => Ok(text.clone()),
            Value::Number(_) | Value::Bool(_) => {
                Ok(value.to_string().trim_end_matches(".0").to_owned())
            }
            _ => Err(at_line(line, format!("`{name}` is not a string, number or boolean"))),
        };
        let value = match serde_json::from_str(value.get())
            .map_err(|it| at_line(line, json::cause(&it)))?
        {
            Value::Null => None,
            Value::Array(items) => {
                Some(items.iter().map(to_text).collect::<Result<Vec<_>, _>>()?.join(","))
            }
            value => Some(to_text(&value)?),
        };
        if value.as_ref().is_some_and(|it| it.trim_matches(is_blank) != it) {
            warnings.push(at_line(line, format!("`{name}` begins or ends with a space")));
        }
        settings.push(Setting { line, name, value });
    }
    Ok(settings)
}

pub const LOG_VARIABLE: &str = "RUST_LOG";

/// Reads the variables whose names begin with `KV_`, `RUST_LOG`, and those of etcd. The file may serve other programs too.
pub fn read_env(file: File, warnings: &mut Vec<String>) -> Result<Vec<Setting>, String> {
    let text = text::read(file, &SETTINGS).map_err(|error| error.to_string())?;
    if text.trim_start().starts_with('{') {
        return Err("this is JSON, which needs --config-path".to_owned());
    }
    let mut settings = Vec::new();
    let is_setting = |name: &str| name.to_ascii_uppercase().replace('-', "_").starts_with("KV_");
    for env::Variable { line, name, value, doubt } in env::parse(&text, false)? {
        let mut later_words = value.split(|c| c == ';' || is_blank(c)).skip(1);
        if (is_setting(name) || doubt.is_some() || value.contains('\n'))
            && later_words.any(|word| word.starts_with("KV_") && word.contains('='))
        {
            let why =
                "this value contains another setting; give each its own line, and close all quotes";
            return Err(at_line(line, why));
        }
        if is_setting(name) || name == LOG_VARIABLE || flag_of_variable(name).is_some() {
            warnings.extend(doubt.map(|why| at_line(line, why)));
            settings.push(Setting { line, name: name.to_owned(), value: Some(value) });
        } else {
            let name = if name.len() <= QUOTED_NAME_BYTES_MAX { name } else { "this variable" };
            warnings.push(at_line(line, format!("{name} is ignored: settings begin with KV_")));
        }
    }
    Ok(settings)
}
