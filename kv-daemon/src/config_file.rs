//! Settings from files: `--config-path FILE` with JSON, and `--env-file FILE` with lines like
//! `KV_PORT=8001`. The settings are converted to flags and inserted before the command-line flags.
//! The precedence, highest first: command line, environment variables, files, defaults.

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};

use clap::{Arg, CommandFactory};
use serde_json::{Map, Value};

use crate::config::Flags;

/// If a file with a relative path is not found, it is looked up in the directory that this
/// environment variable names.
const CONF_DIR_VARIABLE: &str = "KV_CONF_DIR";

/// Replaces `--config-path FILE` and `--env-file FILE` with the settings in those files. The error
/// says what is wrong.
pub fn expand(arguments: impl IntoIterator<Item = OsString>) -> Result<Vec<OsString>, String> {
    let mut arguments = arguments.into_iter();
    let program = arguments.next().unwrap_or_default();
    let (mut command_line, mut settings) = (Vec::new(), Vec::new());
    while let Some(argument) = arguments.next() {
        let text = argument.to_string_lossy().into_owned();
        let (name, value) = match text.split_once('=') {
            Some((name, value)) => (name, Some(value.to_owned())),
            None => (text.as_str(), None),
        };
        let read = match name {
            "--config-path" | "--config" => read_json,
            "--env-file" => read_env,
            _ => {
                command_line.push(argument);
                continue;
            }
        };
        let next = || arguments.next().map(|it| it.to_string_lossy().into_owned());
        let path = value.or_else(next).ok_or_else(|| format!("{name} needs the path of a file"))?;
        let text = read_file(Path::new(&path)).map_err(|why| format!("{name} {path}: {why}"))?;
        settings.extend(read(&text).map_err(|why| format!("{name} {path}: {why}"))?);
    }
    let command = Flags::command();
    let is_on_command_line = |flag: &Arg| {
        let names = flag.get_long().into_iter().chain(flag.get_all_aliases().unwrap_or_default());
        let names: Vec<String> = names.map(|name| format!("--{name}")).collect();
        let short = flag.get_short().map(|name| format!("-{name}"));
        command_line.iter().filter_map(|it| it.to_str()).any(|argument| {
            names.iter().any(|name| argument.split('=').next() == Some(name))
                // The value of a short flag may follow without a space: `-p8001`.
                || short.as_ref().is_some_and(|short| argument.starts_with(short))
        })
    };
    let mut all = vec![program];
    // Go through the settings in reverse, because a later file takes precedence.
    let (mut seen_flags, mut from_files) = (Vec::new(), Vec::new());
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
        let is_repeated = seen_flags.contains(flag.get_id());
        seen_flags.push(flag.get_id().clone());
        if !is_on_command_line(flag) && !is_in_environment && !is_repeated {
            let long = flag.get_long().unwrap_or_default();
            match (flag.get_action().takes_values(), value.as_str()) {
                (true, _) => from_files.push(format!("--{long}={value}").into()),
                (false, "true") => from_files.push(format!("--{long}").into()),
                (false, "false" | "") => {}
                (false, _) => return Err(format!("`{name}` must be true or false, not `{value}`")),
            }
        }
    }
    all.extend(from_files.into_iter().rev());
    all.extend(command_line);
    Ok(all)
}

struct Setting {
    /// The name of a flag or of an environment variable.
    name: String,
    value: String,
}

fn read_file(path: &Path) -> Result<String, String> {
    let in_conf_dir = std::env::var_os(CONF_DIR_VARIABLE).map(|dir| PathBuf::from(dir).join(path));
    let path = match in_conf_dir {
        Some(other) if path.is_relative() && !path.exists() && other.exists() => other,
        _ => path.to_owned(),
    };
    std::fs::read_to_string(path).map_err(|error| error.to_string())
}

/// Parses a JSON object whose keys are flag names:
/// `{"id": "node1", "port": 8001, "peers": ["localhost:8002"]}`.
fn read_json(text: &str) -> Result<Vec<Setting>, String> {
    let fields: Map<String, Value> = serde_json::from_str(text).map_err(|why| why.to_string())?;
    let text = |value: &Value| match value {
        Value::String(text) => Ok(text.clone()),
        Value::Number(_) | Value::Bool(_) => Ok(value.to_string()),
        _ => Err(format!("{value} is not a string, number or boolean")),
    };
    let setting = |(name, value): (String, Value)| {
        let value = match &value {
            Value::Array(all) => all.iter().map(text).collect::<Result<Vec<_>, _>>()?.join(","),
            value => text(value)?,
        };
        Ok(Setting { name, value })
    };
    fields.into_iter().map(setting).collect()
}

/// Parses `NAME=VALUE` lines. Skips empty lines, comments, and variables whose names do not begin
/// with `KV_`.
fn read_env(text: &str) -> Result<Vec<Setting>, String> {
    let mut settings = Vec::new();
    for (number, line) in text.lines().enumerate() {
        let line = line.trim();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let line = line.strip_prefix("export ").unwrap_or(line);
        let (name, value) =
            line.split_once('=').ok_or_else(|| format!("line {} has no `=`", number + 1))?;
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

    fn expanded(file: &str, flag: &str, more: &[&str]) -> Result<Vec<String>, String> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        std::fs::write(&path, file).unwrap();
        let path = path.display().to_string();
        let arguments = ["kv-daemon", flag, &path].into_iter().chain(more.iter().copied());
        let all = expand(arguments.map(OsString::from))?;
        Ok(all.into_iter().map(|it| it.into_string().unwrap()).collect())
    }

    #[test]
    fn settings_from_files_are_inserted_first_and_flags_override_them() {
        let json = r#"{"node_id": "n1", "port": 9, "peers": ["a:1", "b:2"], "learner": false}"#;
        let all = expanded(json, "--config-path", &["--http-port=7", "--host", "::1"]).unwrap();
        assert_eq!(
            all,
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
        let all = expanded(json, "--config", &["--port", "7"]).unwrap();
        assert_eq!(all, ["kv-daemon", "--id=n1", "--peers=a:1,b:2", "--port", "7"]);
        // Regression: `-p` did not override the file's port, so clap got the flag twice and failed.
        for port in [&["-p", "7"][..], &["-p7"]] {
            let all = expanded(json, "--config-path", port).unwrap();
            assert_eq!(all, [&["kv-daemon", "--id=n1", "--peers=a:1,b:2"], port].concat());
        }

        let env = "# comment\nexport KV_ID='n1'\nKV_JOIN=a:1\nPATH=/bin\n";
        assert_eq!(
            expanded(env, "--env-file", &[]).unwrap(),
            ["kv-daemon", "--id=n1", "--join=a:1"]
        );
    }

    #[test]
    fn mistakes_in_files_are_named() {
        for (file, flag, why) in [
            ("{", "--config-path", "EOF"),
            (r#"{"prot": 1}"#, "--config-path", "no setting `prot`"),
            (r#"{"port": {}}"#, "--config-path", "{} is not a string"),
            ("KV_INSECURE=1", "--env-file", "`KV_INSECURE` must be true or false, not `1`"),
            ("KV_ID", "--env-file", "line 1 has no `=`"),
        ] {
            let error = expanded(file, flag, &[]).unwrap_err();
            assert!(error.contains(why), "{error}");
        }
        assert!(expand(["kv-daemon", "--env-file"].map(OsString::from)).is_err());
        assert!(expand(["kv-daemon", "--config-path=no/such"].map(OsString::from)).is_err());
    }
}
