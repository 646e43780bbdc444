//! `kv token`: makes, lists and revokes the tokens in the file that servers read with `--auth-file`.

use std::fs::{File, OpenOptions};
use std::io::{self, Read as _, Write as _};
use std::ops::Range;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use kv_client::tls::crypto_provider;
use kv_client::token::check_prefixes;
use kv_service::text::{self, Encoding};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::args::TokenCommand;
use crate::exit::CliError;
use crate::output::{self, Table, count_with_noun};
use crate::session::Session;

const TOKEN_BYTES: usize = 32;

/// The file stores only a token's SHA-256 digest.
#[derive(Serialize, Deserialize)]
struct Token {
    name: String,
    #[serde(default)]
    prefixes: Vec<String>,
    role: String,
    sha256: String,
}

/// The file, locked against other changes.
struct TokenFile<'a> {
    path: &'a Path,
    file: File,
    encoding: Encoding,
    text: String,
}

pub fn run(session: &Session, command: TokenCommand) -> Result<(), CliError> {
    match command {
        TokenCommand::New { name, role, prefixes, replace, file } => {
            let role = format!("{role:?}").to_lowercase();
            // If one line is invalid, servers reject the whole file and keep their old tokens. From
            // then on, removing a token from the file would not revoke that token.
            check_prefixes(&prefixes, role == "admin").map_err(CliError::usage)?;
            let mut random_bytes = [0; TOKEN_BYTES];
            let fill_result = crypto_provider().secure_random.fill(&mut random_bytes);
            fill_result.map_err(|_| CliError::other("cannot generate secure random numbers"))?;
            let secret = URL_SAFE_NO_PAD.encode(random_bytes);
            let sha256 = Sha256::digest(&secret).iter().map(|it| format!("{it:02x}")).collect();
            add(session, &file, &Token { name, prefixes, role, sha256 }, replace)?;
            let mut out = output::stdout();
            writeln!(out, "{secret}")?;
            Ok(out.flush()?)
        }
        TokenCommand::List { file } => list(session, &file),
        TokenCommand::Revoke { name, file } => {
            let mut file = TokenFile::open(&file, false)?;
            let count = file.remove(&name)?;
            if count == 0 {
                let why = format!("no token has the name {name:?}; kv token list shows the names");
                return Err(CliError::file(file.path, why));
            }
            file.save()?;
            note_revoked(session, &name, count);
            Ok(())
        }
    }
}

fn add(session: &Session, path: &Path, token: &Token, replaces: bool) -> Result<(), CliError> {
    let (mut file, name) = (TokenFile::open(path, true)?, &token.name);
    let revoked_count = if replaces { file.remove(name)? } else { 0 };
    let older = parse(path, &file.text)?.into_iter().filter(|(it, _)| it.name == *name);
    let older_roles = Vec::from_iter(older.map(|(it, _)| it.role));
    if !file.text.is_empty() && !file.text.ends_with('\n') {
        file.text.push('\n');
    }
    file.text += &(serde_json::to_string(token).map_err(CliError::from_library)? + "\n");
    file.save()?;
    if revoked_count != 0 {
        note_revoked(session, name, revoked_count);
    } else if !older_roles.is_empty() {
        session.print_note(format!(
            "{name:?} already has {} ({}), which stays valid: use --replace to revoke it",
            count_with_noun(older_roles.len(), "token"),
            older_roles.join(", ")
        ));
    }
    Ok(())
}

fn note_revoked(session: &Session, name: &str, count: usize) {
    let tokens = count_with_noun(count, "token");
    session.print_note(format!("revoked {tokens} of {name:?}; each node needs the changed file"));
}

fn list(session: &Session, path: &Path) -> Result<(), CliError> {
    let text = File::open(path).and_then(text::read).map_err(|it| CliError::file(path, it))?;
    let tokens = Vec::from_iter(parse(path, &text)?.into_iter().map(|(token, _)| token));
    let mut table = Table::new(&["name", "role", "prefixes", "sha256"]);
    for Token { name, role, prefixes, sha256 } in &tokens {
        let prefixes = if prefixes.is_empty() { "-".to_owned() } else { prefixes.join(" ") };
        let fields = [name, role, &prefixes, &sha256.chars().take(12).collect()];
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
            let mut file =
                options.read(true).write(true).create(may_create).mode(0o600).open(path)?;
            // Some file systems have no locks.
            let _ = file.lock();
            let mut contents = Vec::new();
            file.read_to_end(&mut contents).map(|_| (file, contents))
        };
        let (file, contents) = open().map_err(|error| CliError::file(path, error))?;
        let text = text::decode(&contents).map_err(|why| CliError::file(path, why))?.to_string();
        Ok(TokenFile { path, file, encoding: Encoding::of(&contents), text })
    }

    /// Returns how many tokens had the name.
    fn remove(&mut self, name: &str) -> Result<usize, CliError> {
        let mut tokens = parse(self.path, &self.text)?;
        tokens.retain(|(token, _)| token.name == name);
        tokens.iter().rev().for_each(|(_, place)| self.text.replace_range(place.clone(), ""));
        parse(self.path, &self.text).map(|_| tokens.len())
    }

    /// Writes in place: a container that has the file mounted would never see one that replaces it.
    fn save(&self) -> Result<(), CliError> {
        let mark = if self.encoding == Encoding::of(b"") { "" } else { "\u{feff}" };
        let contents = self.encoding.encode(&format!("{mark}{}", self.text));
        let write = || -> io::Result<()> {
            let old_length = self.file.metadata()?.len();
            // A full disk must show before anything is overwritten.
            let added = contents.get(old_length as usize..).unwrap_or_default();
            self.file
                .write_all_at(added, old_length)
                .inspect_err(|_| drop(self.file.set_len(old_length)))?;
            self.file.write_all_at(&contents, 0)?;
            self.file.set_len(contents.len() as u64)?;
            self.file.sync_all()
        };
        write().map_err(|error| CliError::file(self.path, error))
    }
}
