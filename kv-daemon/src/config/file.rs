//! Settings from files: `--config-path FILE` with JSON, and `--env-file FILE` with lines like
//! `KV_PORT=8001`. The settings are converted to flags and inserted before the command-line flags.
//! The precedence, highest first: command line, environment variables, files, defaults.

mod formats;
pub mod printed;

use std::ffi::OsString;
use std::fs::File;
use std::path::{Path, PathBuf};

use clap::Arg;
use kv_api::text::parse_bool;
use kv_client::internal::denied::open_file;
use kv_service::etcd_flags::flag_of_variable;

use self::formats::Setting;
use crate::config::Flags;

/// This environment variable names a fallback directory. If a settings file has a relative path and
/// is not in the working directory, it is looked up in the fallback directory.
const CONF_DIR_VARIABLE: &str = "KV_CONF_DIR";

/// Names the data directory unless anything else does. A service has this in its unit.
pub(crate) const DEFAULT_DIR_VARIABLE: &str = "KV_DEFAULT_DATA_DIR";

/// A command line with the settings of its files.
#[derive(Default)]
pub struct Expanded {
    pub arguments: Vec<OsString>,
    /// One for each line that has no effect, or perhaps not the intended one.
    pub warnings: Vec<String>,
    /// The names and values of the variables that are meant for etcd.
    pub etcd_variables: Vec<(String, String)>,
    /// The value of `RUST_LOG` in a file.
    pub log_filter: Option<String>,
    /// Each flag that comes from a file, with that file and line.
    origins: Vec<(String, String)>,
}

/// Replaces `--config-path FILE` and `--env-file FILE` with the settings in those files. The error
/// says what is wrong.
pub fn expand_arguments(arguments: impl IntoIterator<Item = OsString>) -> Result<Expanded, String> {
    let (mut arguments, mut expanded) = (arguments.into_iter(), Expanded::default());
    let program = arguments.next().unwrap_or_default();
    let (mut command_line, mut settings) = (Vec::new(), Vec::new());
    while let Some(argument) = arguments.next() {
        let text = argument.to_string_lossy().into_owned();
        let (name, value) = match text.split_once('=') {
            Some((name, value)) => (name, Some(value.to_owned())),
            None => (text.as_str(), None),
        };
        let read = match name {
            "--config-path" | "--config" => formats::read_json,
            "--env-file" => formats::read_env,
            _ => {
                command_line.push(argument);
                continue;
            }
        };
        let next_argument = || arguments.next().map(|it| it.to_string_lossy().into_owned());
        let path = value
            .or_else(next_argument)
            .ok_or_else(|| format!("{name} needs the path of a file"))?;
        let in_file = |why: String| format!("{name} {path}: {why}");
        let mut warnings = Vec::new();
        let found = open(Path::new(&path)).and_then(|file| read(file, &mut warnings));
        let found = found.and_then(printed::translate).map_err(in_file)?;
        warnings.extend(found.is_empty().then(|| "it has no settings".to_owned()));
        expanded.warnings.extend(warnings.into_iter().map(in_file));
        settings.extend(found.into_iter().map(|it| (in_file(format!("line {}", it.line)), it)));
    }
    expanded.add_settings(settings, &command_line)?;
    expanded.arguments.insert(0, program);
    expanded.arguments.extend(command_line);
    Ok(expanded)
}

impl Expanded {
    /// For the end of an error message: where the flags that it names were set.
    pub fn origins_in(&self, message: &str) -> String {
        let words = || message.split(|c: char| !c.is_alphanumeric() && c != '-');
        let named = self.origins.iter().filter(|(flag, _)| words().any(|it| it == flag));
        named.map(|(flag, origin)| format!(" ({origin} sets {flag})")).collect()
    }

    /// Each setting comes with its file and line.
    fn add_settings(
        &mut self,
        settings: Vec<(String, Setting)>,
        command_line: &[OsString],
    ) -> Result<(), String> {
        let (command, mut required) = (Flags::grouped_command(), Vec::new());
        // In reverse, because the later of two settings wins.
        for (origin, Setting { name, value, .. }) in settings.into_iter().rev() {
            if flag_of_variable(&name).is_some() {
                self.etcd_variables.insert(0, (name, value.unwrap_or_default()));
                continue;
            }
            if name == formats::LOG_VARIABLE {
                self.log_filter = self.log_filter.take().or(value);
                continue;
            }
            let protection = printed::PROTECTIONS.iter().find(|it| it.0 == name);
            let flag = find_flag(&command, protection.map_or(&name, |it| it.1));
            let flag = flag.ok_or_else(|| {
                format!("{origin}: there is no setting `{name}`; --help lists them")
            })?;
            let Some(value) = value else { continue };
            let long = long_name(flag);
            let is_true = || parse_bool(&value).map_err(|why| format!("{origin}: `{name}` {why}"));
            if protection.is_some() {
                required
                    .extend(is_true()?.then(|| (flag, format!("{origin}: `{name}` needs {long}"))));
            } else if matches!(&*long, "--config-path" | "--env-file") {
                self.warnings.push(format!("{origin}: ignored, since files cannot include files"));
            } else if let Some(source) = self.source_of(flag, command_line) {
                self.warnings.push(format!("{origin}: `{name}` is overridden by {source}"));
            } else {
                if value.starts_with("~/") {
                    self.warnings
                        .push(format!("{origin}: `~` is not expanded; write the whole path"));
                }
                let argument = match flag.get_action().takes_values() {
                    // An empty list must not conflict with other flags.
                    true if value.is_empty() && flag.get_value_delimiter().is_some() => None,
                    true => Some(format!("{long}={value}")),
                    false => is_true()?.then(|| long.clone()),
                };
                self.arguments.extend(argument.map(OsString::from));
                self.origins.push((long, origin));
            }
        }
        if let Some(dir) = std::env::var_os(DEFAULT_DIR_VARIABLE).filter(|it| !it.is_empty())
            && find_flag(&command, "data-dir")
                .is_some_and(|it| self.source_of(it, command_line).is_none())
        {
            self.arguments.extend([dir, "--data-dir".into()]);
        }
        self.arguments.reverse();
        let missing = required.into_iter().find(|it| self.source_of(it.0, command_line).is_none());
        missing.map_or(Ok(()), |(_, why)| Err(why))
    }

    /// What has set this flag so far.
    fn source_of(&self, flag: &Arg, command_line: &[OsString]) -> Option<String> {
        let short_flag = flag.get_short().map(|name| format!("-{name}"));
        let is_on_command_line = command_line.iter().filter_map(|it| it.to_str()).any(|argument| {
            names_of(flag).any(|name| argument.split('=').next() == Some(&format!("--{name}")))
                // The value of a short flag may follow without a space: `-p8001`.
                || short_flag.as_ref().is_some_and(|short| argument.starts_with(short))
        });
        if is_on_command_line {
            Some("the command line".to_owned())
        } else if flag.get_env().and_then(std::env::var_os).is_some_and(|it| !it.is_empty()) {
            Some("the environment".to_owned())
        } else {
            self.origins.iter().find(|it| it.0 == long_name(flag)).map(|it| it.1.clone())
        }
    }
}

/// `data-dir`, `data_dir`, `dataDir` and `KV_DATA_DIR` name the same flag.
fn find_flag<'a>(command: &'a clap::Command, name: &str) -> Option<&'a Arg> {
    let letters = |name: &str| name.trim().replace(['_', '-'], "").to_ascii_lowercase();
    let name = letters(name);
    let name = name.strip_prefix("kv").unwrap_or(&name);
    command.get_arguments().find(|flag| names_of(flag).any(|it| letters(it) == name))
}

fn names_of(flag: &Arg) -> impl Iterator<Item = &str> {
    flag.get_long().into_iter().chain(flag.get_all_aliases().unwrap_or_default())
}

fn long_name(flag: &Arg) -> String {
    format!("--{}", flag.get_long().unwrap_or_default())
}

fn open(path: &Path) -> Result<File, String> {
    let in_conf_dir = std::env::var_os(CONF_DIR_VARIABLE).map(|dir| PathBuf::from(dir).join(path));
    let path = match in_conf_dir {
        Some(fallback) if path.is_relative() && !path.exists() && fallback.exists() => fallback,
        _ => path.to_owned(),
    };
    open_file(&path).map_err(|error| error.to_string())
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
        let arguments = expand_arguments(arguments.map(OsString::from))?.arguments;
        Ok(arguments.into_iter().map(|it| it.into_string().unwrap()).collect())
    }

    #[test]
    fn settings_from_files_are_inserted_first_and_flags_override_them() {
        let json = r#"{"node_id": "n1", "peers": ["a:1", "b:2"], "port": 9, "learner": false}"#;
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
            (r#"{"port": {}}"#, "--config-path", "line 1: `port` is not a string"),
            ("KV_INSECURE=2", "--env-file", "`KV_INSECURE` must be true or false"),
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
