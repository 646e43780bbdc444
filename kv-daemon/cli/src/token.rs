//! `kv token`: makes, lists and revokes the tokens in the file that servers read with `--auth-file`.

use std::fs::{File, OpenOptions};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use kv_api::text;
use kv_api::text::bounded::{TOKENS, read_bytes};
use kv_client::internal::token::{advice_for_pattern, check_prefixes};
use kv_client::tls::crypto_provider;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::args::{Role, TokenCommand};
use crate::exit::CliError;
use crate::output::{self, Table, count_with_noun};
use crate::session::Session;
use crate::suggest;

const TOKEN_BYTES: usize = 32;

/// So many digits of a digest are listed, and are enough to revoke its token.
const DIGEST_DIGITS: usize = 12;

/// The file stores only a token's SHA-256 digest.
#[derive(PartialEq, Serialize, Deserialize)]
struct Token {
    name: String,
    #[serde(default)]
    prefixes: Vec<String>,
    role: String,
    sha256: String,
}

/// A token with the rights that the command line gives.
struct NewToken {
    name: String,
    role: Option<Role>,
    prefixes: Vec<String>,
    sha256: String,
}

/// The file, locked against other changes.
struct TokenFile<'a> {
    path: &'a Path,
    file: File,
    text: String,
}

pub fn run(session: &Session, command: TokenCommand) -> Result<(), CliError> {
    match command {
        TokenCommand::New { name, role, prefixes, replace, file } => {
            if let Some(pattern) = prefixes.iter().find(|it| it.ends_with('*')) {
                return Err(CliError::usage(advice_for_pattern(pattern)));
            }
            // If one line is invalid, servers reject the whole file and keep their old tokens. From
            // then on, removing a token from the file would not revoke that token.
            check_prefixes(&prefixes, role == Some(Role::Admin)).map_err(CliError::usage)?;
            output::make_stdout_private()?;
            let mut random_bytes = [0; TOKEN_BYTES];
            let fill_result = crypto_provider().secure_random.fill(&mut random_bytes);
            fill_result.map_err(|_| CliError::other("cannot generate secure random numbers"))?;
            let secret = URL_SAFE_NO_PAD.encode(random_bytes);
            let sha256 = Sha256::digest(&secret).iter().map(|it| format!("{it:02x}")).collect();
            add(session, &file, NewToken { name, role, prefixes, sha256 }, replace)?;
            Ok(output::print_secret(&secret)?)
        }
        TokenCommand::List { file } => list(session, &file),
        TokenCommand::Revoke { name, keep_newest, file } => {
            revoke(session, &file, &name, keep_newest)
        }
    }
}

fn add(session: &Session, path: &Path, new: NewToken, replaces: bool) -> Result<(), CliError> {
    let mut file = TokenFile::open(path, true)?;
    let older = file.tokens_where(|it| it.name == new.name)?;
    let token = new.with_rights_of(if replaces { &older } else { &[] })?;
    let name = &token.name;
    if replaces {
        file.remove(&older)?;
    }
    if !file.text.is_empty() && !file.text.ends_with('\n') {
        file.text.push('\n');
    }
    file.text += &(serde_json::to_string(&token).map_err(CliError::from_library)? + "\n");
    file.save()?;
    if replaces && !older.is_empty() {
        note_revoked(session, name, older.len());
    } else if !older.is_empty() {
        let file_flag = suggest::flag("--file", path);
        session.print_note(format!(
            "{name:?} already has {} ({}), which stays valid: kv token revoke NAME \
             --keep-newest{file_flag} revokes it",
            count_with_noun(older.len(), "token"),
            Vec::from_iter(older.iter().map(|it| &*it.role)).join(", ")
        ));
    }
    if !older.is_empty() || !token.prefixes.is_empty() {
        let keys = match &token.prefixes[..] {
            [] => "all keys".to_owned(),
            prefixes => format!("the keys that begin with {}", prefixes.join(" or ")),
        };
        let keys = output::escaped(keys.as_bytes());
        session.print_note(format!("the new token has the role {}, for {keys}", token.role));
    }
    Ok(())
}

impl NewToken {
    /// What the command line does not give comes from the `replaced` tokens.
    fn with_rights_of(self, replaced: &[Token]) -> Result<Token, CliError> {
        let NewToken { name, role, prefixes, sha256 } = self;
        let differ = |what: &str| {
            CliError::usage(format!(
                "the tokens of {name:?} have different rights: give {what}, or revoke them first"
            ))
        };
        let role = match (role, replaced) {
            (Some(role), _) => format!("{role:?}").to_lowercase(),
            (None, []) => "read".to_owned(),
            (None, [first, rest @ ..]) if rest.iter().all(|it| it.role == first.role) => {
                first.role.clone()
            }
            (None, _) => return Err(differ("--role")),
        };
        let prefixes = match replaced {
            [first, rest @ ..] if prefixes.is_empty() && role != "admin" => {
                if rest.iter().any(|it| it.prefixes != first.prefixes) {
                    return Err(differ("--prefix"));
                }
                first.prefixes.clone()
            }
            _ if role == "write" => with_locks(prefixes),
            _ => prefixes,
        };
        check_prefixes(&prefixes, role == "admin").map_err(CliError::usage)?;
        Ok(Token { name, prefixes, role, sha256 })
    }
}

/// Adds the keys of the locks whose names begin with one of the prefixes. `kv lock` puts a name in
/// braces, unless it has a tag of its own.
pub fn with_locks(mut prefixes: Vec<String>) -> Vec<String> {
    // `locks/{a` has the locks whose names begin with `a`, so half a tag gets none.
    let has_locks =
        |it: &&String| !it.starts_with("locks/") && (!it.starts_with('{') || it.contains('}'));
    for prefix in prefixes.clone().iter().filter(has_locks) {
        let in_braces = (!prefix.contains('{')).then(|| format!("locks/{{{prefix}"));
        for locks in in_braces.into_iter().chain([format!("locks/{prefix}")]) {
            if !prefixes.iter().any(|it| locks.starts_with(it)) {
                prefixes.push(locks);
            }
        }
    }
    prefixes
}

fn revoke(session: &Session, path: &Path, name: &str, keeps_newest: bool) -> Result<(), CliError> {
    let mut file = TokenFile::open(path, false)?;
    let mut tokens = file.tokens_where(|it| it.name == name)?;
    if tokens.is_empty() && !keeps_newest && DIGEST_DIGITS <= name.len() {
        let digest = name.to_lowercase();
        tokens = file.tokens_where(|it| it.sha256.trim().to_lowercase().starts_with(&digest))?;
    }
    let Some(owner) = tokens.first().map(|it| it.name.clone()) else {
        let what = if keeps_newest { "name" } else { "name or digest" };
        let file_flag = suggest::flag("--file", path);
        let why = format!("no token has the {what} {name:?}; kv token list{file_flag} shows them");
        return Err(CliError::file(path, why));
    };
    // New tokens are added at the end.
    tokens.truncate(tokens.len() - usize::from(keeps_newest));
    file.remove(&tokens)?;
    file.save()?;
    note_revoked(session, &owner, tokens.len());
    Ok(())
}

fn note_revoked(session: &Session, name: &str, count: usize) {
    let tokens = count_with_noun(count, "token");
    session.print_note(format!("revoked {tokens} of {name:?}; each node needs the changed file"));
}

fn list(session: &Session, path: &Path) -> Result<(), CliError> {
    let text = File::open(path).and_then(|file| text::read(file, &TOKENS));
    let text = text.map_err(|it| CliError::flag("--file", path, it))?;
    let tokens = Vec::from_iter(parse(path, &text)?.into_iter().map(|(token, _)| token));
    let mut table = Table::new(&["name", "role", "prefixes", "sha256"]);
    for Token { name, role, prefixes, sha256 } in &tokens {
        let prefixes = if prefixes.is_empty() { "-".to_owned() } else { prefixes.join(" ") };
        let fields = [name, role, &prefixes, &sha256.chars().take(DIGEST_DIGITS).collect()];
        table.add_row(fields.map(|it| output::escaped(it.as_bytes())));
    }
    Ok(output::print_data(session.format, &table, &tokens)?)
}

/// Each token with its place in the text, including the comma that follows it in an array.
fn parse(path: &Path, text: &str) -> Result<Vec<(Token, Range<usize>)>, CliError> {
    let refused = |why: String| CliError::file(path, format!("{why}; servers refuse this file"));
    let json = text::json::strict(text).map_err(refused)?;
    let line_of = text::json::line_finder(&json);
    let values = text::json::values(&json).map_err(refused)?;
    let tokens = values.into_iter().map(|value| {
        // The parser's message would quote a bare token.
        let token = serde_json::from_str(value.get())
            .map_err(|_| refused(text::at_line(line_of(value), "this is not a token's entry")))?;
        let start = value.get().as_ptr().addr() - json.as_ptr().addr();
        let rest = &text[start + value.get().len()..];
        let rest = rest.trim_start().strip_prefix(',').unwrap_or(rest);
        let rest = rest.strip_prefix("\r\n").or(rest.strip_prefix('\n')).unwrap_or(rest);
        Ok((token, start..text.len() - rest.len()))
    });
    tokens.collect()
}

impl<'a> TokenFile<'a> {
    fn open(path: &'a Path, may_create: bool) -> Result<TokenFile<'a>, CliError> {
        let open = || {
            let mut options = OpenOptions::new();
            let file = options.read(true).write(true).create(may_create).mode(0o600).open(path)?;
            // Some file systems have no locks.
            let _ = file.lock();
            read_bytes(&file, &TOKENS).map(|contents| (file, contents))
        };
        let (file, contents) = open().map_err(|error| CliError::flag("--file", path, error))?;
        let text = text::decode(&contents).map_err(|why| CliError::file(path, why))?;
        Ok(TokenFile { path, file, text })
    }

    fn tokens_where(&self, is_wanted: impl Fn(&Token) -> bool) -> Result<Vec<Token>, CliError> {
        Ok(parse(self.path, &self.text)?.into_iter().map(|it| it.0).filter(is_wanted).collect())
    }

    /// Removes the first entry for each of these tokens, which are in the order of the file.
    fn remove(&mut self, tokens: &[Token]) -> Result<(), CliError> {
        let (mut entries, mut tokens) = (parse(self.path, &self.text)?, tokens.iter().peekable());
        entries.retain(|(entry, _)| tokens.next_if_eq(&entry).is_some());
        entries.iter().rev().for_each(|(_, place)| self.text.replace_range(place.clone(), ""));
        parse(self.path, &self.text).map(drop)
    }

    /// Writes in place: a container that has the file mounted would never see one that replaces it.
    fn save(&self) -> Result<(), CliError> {
        let contents = self.text.as_bytes();
        let write = || -> io::Result<()> {
            let old_length = self.file.metadata()?.len();
            // A full disk must show before anything is overwritten.
            let added = contents.get(old_length as usize..).unwrap_or_default();
            self.file
                .write_all_at(added, old_length)
                .inspect_err(|_| drop(self.file.set_len(old_length)))?;
            self.file.write_all_at(contents, 0)?;
            self.file.set_len(contents.len() as u64)?;
            self.file.sync_all()
        };
        write().map_err(|error| CliError::file(self.path, error))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_gets_only_the_locks_whose_names_begin_with_it() {
        let with = |prefix: &str| with_locks(vec![prefix.to_owned()]).join(" ");
        assert_eq!(with("pay/"), "pay/ locks/{pay/ locks/pay/");
        assert_eq!(with("{pay}/"), "{pay}/ locks/{pay}/");
        assert_eq!(with("{"), "{");
    }

    #[test]
    fn a_replacement_keeps_the_rights_that_are_not_given_unless_they_are_in_doubt() {
        let new = |role, prefixes: &[&str], replaced: &[Token]| {
            let prefixes = prefixes.iter().map(|it| it.to_string()).collect();
            NewToken { name: "pay".into(), role, prefixes, sha256: String::new() }
                .with_rights_of(replaced)
        };
        let rights = |it: Token| format!("{} {}", it.role, it.prefixes.join(" "));
        let writer = || new(Some(Role::Write), &["pay/"], &[]).unwrap();
        for (role, expected) in [(None, "write"), (Some(Role::Read), "read")] {
            let replacement = new(role, &[], &[writer()]).unwrap();
            assert_eq!(rights(replacement), format!("{expected} pay/ locks/{{pay/ locks/pay/"));
        }
        let both = [writer(), new(None, &[], &[]).unwrap()];
        for (role, advice) in [(None, "give --role"), (Some(Role::Read), "give --prefix")] {
            assert!(new(role, &[], &both).err().unwrap().message.contains(advice));
        }
    }
}
