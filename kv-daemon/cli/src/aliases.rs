//! Accepts some command lines of similar programs, by translating them to the syntax of `kv`.

use std::ffi::OsString;

/// Translates the arguments after the name of the program:
///
/// - `put -k K -v V` becomes `put K V`, and likewise for `get` and `delete`;
/// - `join-cluster` becomes `serve`;
/// - `backup restore FILE` and `snapshot restore FILE` become `restore FILE`, and `snapshot save`
///   becomes `save`, which `hints` explains;
/// - `--timeout 10` becomes `--timeout 10s`.
pub fn translate(arguments: Vec<OsString>) -> Vec<OsString> {
    let mut translated: Vec<OsString> = Vec::with_capacity(arguments.len());
    let (mut is_key_command, mut has_names) = (false, false);
    // Where the argument of `-v` is in `translated`. The key has to come before it.
    let mut value_index = None;
    let mut arguments = arguments.into_iter().peekable();
    while let Some(argument) = arguments.next() {
        match argument.to_str() {
            // The arguments after `--` belong to another program: pass them on unchanged.
            Some("--") => {
                translated.push(argument);
                translated.extend(arguments);
                return translated;
            }
            // A user or a role may be called `get` or `backup`, and `--key` is a flag of `kv role`.
            Some(word) if has_names && word != "--timeout" => translated.push(argument),
            Some("role" | "user") if !is_key_command => {
                has_names = true;
                translated.push(argument);
            }
            Some("join-cluster") if translated.is_empty() => translated.push("serve".into()),
            Some("restore")
                if !is_key_command
                    && translated.last().is_some_and(|it| it == "backup" || it == "snapshot")
                    && arguments
                        .peek()
                        .is_some_and(|it| !it.as_encoded_bytes().starts_with(b"-")) =>
            {
                translated.pop();
                translated.push(argument);
            }
            Some("save")
                if !is_key_command && translated.last().is_some_and(|it| it == "snapshot") =>
            {
                translated.pop();
                translated.push(argument);
            }
            Some("put" | "get" | "delete") => {
                is_key_command = true;
                translated.push(argument);
            }
            Some("-k" | "--key") if is_key_command => {
                let key_index = value_index.unwrap_or(translated.len());
                translated.splice(key_index..key_index, arguments.next());
            }
            Some("-v" | "--value") if is_key_command => {
                value_index = Some(translated.len());
                translated.extend(arguments.next());
            }
            Some("--timeout") => {
                translated.push(argument);
                translated.extend(arguments.next().map(|timeout| match timeout.to_str() {
                    Some(text) if text.bytes().all(|it| it.is_ascii_digit()) => {
                        format!("{text}s").into()
                    }
                    _ => timeout,
                }));
            }
            _ => translated.push(argument),
        }
    }
    translated
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_lines_are_translated() {
        for (line, expected) in [
            ("put -p 3001 -k foo -v bar", "put -p 3001 foo bar"),
            ("put -v bar -p 3001 -k foo", "put foo bar -p 3001"),
            ("get --key foo", "get foo"),
            ("join-cluster -p 3002", "serve -p 3002"),
            ("--timeout 10 get a", "--timeout 10s get a"),
            ("lock a -- put -k 1", "lock a -- put -k 1"),
            ("user grant backup restore", "user grant backup restore"),
            ("list --timeout 5s", "list --timeout 5s"),
        ] {
            let translated = translate(line.split(' ').map(OsString::from).collect());
            let words: Vec<&str> = translated.iter().map(|it| it.to_str().unwrap()).collect();
            assert_eq!(words.join(" "), expected);
        }
    }
}
