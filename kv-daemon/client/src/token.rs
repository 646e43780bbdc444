//! The rules for a line of `--auth-file`. `kv token new` writes such lines, and servers read them.

/// Checks the prefixes to which a token is limited.
///
/// # Errors
/// The broken rule, for people.
pub fn check_prefixes(prefixes: &[String], is_admin: bool) -> Result<(), String> {
    if is_admin && !prefixes.is_empty() {
        return Err("an admin cannot be limited to prefixes".to_owned());
    }
    match prefixes.iter().find(|prefix| prefix.ends_with(char::is_alphanumeric)) {
        Some(it) => Err(format!("the prefix `{it}` also covers `{it}x`: write `{it}/`")),
        None => Ok(()),
    }
}
