//! Settings from files: `--config-path FILE` with JSON, and `--env-file FILE` with lines like
//! `KV_PORT=8001`. The settings are converted to flags and inserted before the command-line flags.
//! The precedence, highest first: command line, environment variables, files, defaults.

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};

use clap::Arg;
use serde_json::{Map, Value};

use crate::config::added;

/// This environment variable names a fallback directory. If a settings file has a relative path and
/// is not in the working directory, it is looked up in the fallback directory.
const CONF_DIR_VARIABLE: &str = "KV_CONF_DIR";

/// Replaces `--config-path FILE` and `--env-file FILE` with the settings in those files. The error
/// says what is wrong.
pub fn expand_arguments(
    arguments: impl IntoIterator<Item = OsString>,
) -> Result<Vec<OsString>, String> {
    let mut arguments = arguments.into_iter();
    let program = arguments.next().unwrap_or_default();
    let (mut command_line, mut settings) = (Vec::new(), Vec::new());
    while let Some(argument) = arguments.next() {
        let text = argument.to_string_lossy().into_owned();
        let (name, value) = match text.split_once('=') {
            Some((name, value)) => (name, Some(value.to_owned())),
            None => (text.as_str(), None),
        };
        let parse_settings = match name {
            "--config-path" | "--config" => parse_json,
            "--env-file" => parse_env,
            _ => {
                command_line.push(argument);
                continue;
            }
        };
        let next_argument = || arguments.next().map(|it| it.to_string_lossy().into_owned());
        let path = value
            .or_else(next_argument)
            .ok_or_else(|| format!("{name} needs the path of a file"))?;
        let text = read_file(Path::new(&path)).map_err(|why| format!("{name} {path}: {why}"))?;
        settings.extend(parse_settings(&text).map_err(|why| format!("{name} {path}: {why}"))?);
    }
    let command = added::command();
    let is_on_command_line = |flag: &Arg| {
        let names = flag.get_long().into_iter().chain(flag.get_all_aliases().unwrap_or_default());
        let names: Vec<String> = names.map(|name| format!("--{name}")).collect();
        let short_flag = flag.get_short().map(|name| format!("-{name}"));
        command_line.iter().filter_map(|it| it.to_str()).any(|argument| {
            names.iter().any(|name| argument.split('=').next() == Some(name))
                // The value of a short flag may follow without a space: `-p8001`.
                || short_flag.as_ref().is_some_and(|short| argument.starts_with(short))
        })
    };
    let mut expanded_arguments = vec![program];
    // If a flag is set twice, the later setting wins. So go through the settings in reverse, and
    // skip each flag that was seen already.
    let (mut seen_flags, mut flags_from_files) = (Vec::new(), Vec::new());
    for Setting { name, value } in settings.into_iter().rev() {
        let has_name = |flag: &&Arg| {
            let long = name.replace('_', "-");
            flag.get_long() == Some(&long)
                || flag.get_all_aliases().unwrap_or_default().contains(&long.as_str())
                || flag.get_env() == Some(OsStr::new(&name))
        };
        let flag = command.get_arguments().find(has_name);
        let flag = flag.ok_or_else(|| format!("there is no setting `{name}`"))?;
        let is_in_environment =
            flag.get_env().and_then(std::env::var_os).is_some_and(|value| !value.is_empty());
        let is_overridden_by_later_setting = seen_flags.contains(flag.get_id());
        seen_flags.push(flag.get_id().clone());
        if !is_on_command_line(flag) && !is_in_environment && !is_overridden_by_later_setting {
            let long = flag.get_long().unwrap_or_default();
            match (flag.get_action().takes_values(), value.as_str()) {
                (true, _) => flags_from_files.push(format!("--{long}={value}").into()),
                (false, "true") => flags_from_files.push(format!("--{long}").into()),
                (false, "false" | "") => {}
                (false, _) => return Err(format!("`{name}` must be true or false, not `{value}`")),
            }
        }
    }
    expanded_arguments.extend(flags_from_files.into_iter().rev());
    expanded_arguments.extend(command_line);
    Ok(expanded_arguments)
}

struct Setting {
    /// The name of a flag or of an environment variable.
    name: String,
    value: String,
}

fn read_file(path: &Path) -> Result<String, String> {
    let in_conf_dir = std::env::var_os(CONF_DIR_VARIABLE).map(|dir| PathBuf::from(dir).join(path));
    let path = match in_conf_dir {
        Some(fallback) if path.is_relative() && !path.exists() && fallback.exists() => fallback,
        _ => path.to_owned(),
    };
    std::fs::read_to_string(path).map_err(|error| error.to_string())
}

/// Parses a JSON object whose keys are flag names:
/// `{"id": "node1", "port": 8001, "peers": ["localhost:8002"]}`.
fn parse_json(text: &str) -> Result<Vec<Setting>, String> {
    let fields: Map<String, Value> = serde_json::from_str(text).map_err(|why| why.to_string())?;
    let scalar_to_text = |value: &Value| match value {
        Value::String(text) => Ok(text.clone()),
        Value::Number(_) | Value::Bool(_) => Ok(value.to_string()),
        _ => Err(format!("{value} is not a string, number or boolean")),
    };
    let to_setting = |(name, value): (String, Value)| {
        let value = match &value {
            Value::Array(items) => {
                items.iter().map(scalar_to_text).collect::<Result<Vec<_>, _>>()?.join(",")
            }
            value => scalar_to_text(value)?,
        };
        Ok(Setting { name, value })
    };
    fields.into_iter().map(to_setting).collect()
}

/// Parses `NAME=VALUE` lines. Skips empty lines, comments, and variables whose names do not begin
/// with `KV_`.
fn parse_env(text: &str) -> Result<Vec<Setting>, String> {
    let mut settings = Vec::new();
    for (line_index, line) in text.lines().enumerate() {
        let line = line.trim();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let line = line.strip_prefix("export ").unwrap_or(line);
        let (name, value) =
            line.split_once('=').ok_or_else(|| format!("line {} has no `=`", line_index + 1))?;
        let (name, value) = (name.trim(), value.trim().trim_matches(['"', '\'']));
        if name.starts_with("KV_") {
            settings.push(Setting { name: name.to_owned(), value: value.to_owned() });
        }
    }
    Ok(settings)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn expand_with_file(
        file_text: &str,
        flag: &str,
        more_arguments: &[&str],
    ) -> Result<Vec<String>, String> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        std::fs::write(&path, file_text).unwrap();
        let path = path.display().to_string();
        let arguments =
            ["kv-daemon", flag, &path].into_iter().chain(more_arguments.iter().copied());
        let arguments = expand_arguments(arguments.map(OsString::from))?;
        Ok(arguments.into_iter().map(|it| it.into_string().unwrap()).collect())
    }

    #[test]
    fn settings_from_files_are_inserted_first_and_flags_override_them() {
        let json = r#"{"node_id": "n1", "port": 9, "peers": ["a:1", "b:2"], "learner": false}"#;
        let arguments =
            expand_with_file(json, "--config-path", &["--http-port=7", "--host", "::1"]).unwrap();
        assert_eq!(
            arguments,
            [
                "kv-daemon",
                "--id=n1",
                "--peers=a:1,b:2",
                "--port=9",
                "--http-port=7",
                "--host",
                "::1"
            ]
        );
        let arguments = expand_with_file(json, "--config", &["--port", "7"]).unwrap();
        assert_eq!(arguments, ["kv-daemon", "--id=n1", "--peers=a:1,b:2", "--port", "7"]);
        // Regression: `-p` did not override the file's port, so clap got the flag twice and failed.
        for port in [&["-p", "7"][..], &["-p7"]] {
            let arguments = expand_with_file(json, "--config-path", port).unwrap();
            assert_eq!(arguments, [&["kv-daemon", "--id=n1", "--peers=a:1,b:2"], port].concat());
        }

        let env = "# comment\nexport KV_ID='n1'\nKV_JOIN=a:1\nPATH=/bin\n";
        assert_eq!(
            expand_with_file(env, "--env-file", &[]).unwrap(),
            ["kv-daemon", "--id=n1", "--join=a:1"]
        );
    }

    #[test]
    fn the_error_describes_the_mistake_in_a_file() {
        for (file_text, flag, expected_text) in [
            ("{", "--config-path", "EOF"),
            (r#"{"prot": 1}"#, "--config-path", "no setting `prot`"),
            (r#"{"port": {}}"#, "--config-path", "{} is not a string"),
            ("KV_INSECURE=1", "--env-file", "`KV_INSECURE` must be true or false, not `1`"),
            ("KV_ID", "--env-file", "line 1 has no `=`"),
        ] {
            let error = expand_with_file(file_text, flag, &[]).unwrap_err();
            assert!(error.contains(expected_text), "{error}");
        }
        assert!(expand_arguments(["kv-daemon", "--env-file"].map(OsString::from)).is_err());
        assert!(
            expand_arguments(["kv-daemon", "--config-path=no/such"].map(OsString::from)).is_err()
        );
    }
}
