//! `kv token new`: makes a token, and adds it to the file that servers read with `--auth-file`.

use std::fmt::Write as _;
use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use kv_client::tls::crypto_provider;
use kv_client::token::check_prefixes;
use kv_service::text::{self, Encoding};
use serde_json::json;
use sha2::{Digest, Sha256};

use crate::args::TokenCommand;
use crate::exit::CliError;
use crate::output;

const TOKEN_BYTES: usize = 32;

/// Creates a token and prints it. The file stores only the token's SHA-256 digest.
pub fn run(command: TokenCommand) -> Result<(), CliError> {
    let TokenCommand::New { name, role, prefixes, file } = command;
    let mut random_bytes = [0; TOKEN_BYTES];
    let fill_result = crypto_provider().secure_random.fill(&mut random_bytes);
    fill_result.map_err(|_| CliError::other("cannot generate secure random numbers"))?;
    let token = URL_SAFE_NO_PAD.encode(random_bytes);
    let mut digest = String::new();
    for byte in Sha256::digest(&token) {
        let _ = write!(digest, "{byte:02x}");
    }
    let role = format!("{role:?}").to_lowercase();
    // Check the prefixes first. If one line is invalid, servers reject the whole file and keep
    // their old tokens. From then on, removing a token from the file would not revoke that token.
    check_prefixes(&prefixes, role == "admin").map_err(CliError::usage)?;
    let line = json!({ "name": name, "role": role, "sha256": digest, "prefixes": prefixes });
    let contents = fs::read(&file).unwrap_or_default();
    let old_text = text::decode(&contents).map_err(|why| CliError::file(&file, why))?;
    let checked =
        text::json::strict(&old_text).and_then(|json| text::json::values(&json).map(drop));
    checked.map_err(|why| CliError::file(&file, format!("{why}; servers refuse this file")))?;
    let line_end = if old_text.is_empty() || old_text.ends_with('\n') { "" } else { "\n" };
    let addition = Encoding::of(&contents).encode(&format!("{line_end}{line}\n"));
    let mut options = OpenOptions::new();
    let open_result = options.append(true).create(true).mode(0o600).open(&file);
    let append_result = open_result.and_then(|mut file| file.write_all(&addition));
    append_result.map_err(|error| CliError::file(&file, error))?;
    let mut out = output::stdout();
    writeln!(out, "{token}")?;
    Ok(out.flush()?)
}
