//! What a client gets for its password: a signed token that no cluster stores. It is the prefix, the time at
//! which it ends, the signature in hex, and the user's name in hex, with dots between them. The signature
//! covers the hash of the password, so a new password ends all logins.

use kv_api::text::tokens::LOGIN_PREFIX;
use twox_hash::XxHash64;

use super::{Proof, Rights, Secret, User};

/// Not all clients log in again when their token is refused, so it lasts long.
const LOGIN_SECONDS: u64 = 24 * 3600;

impl Rights {
    /// The token for a user whose password matches the hash in these rights.
    pub fn sign_login(&self, name: &str, unix_time: u64) -> Option<String> {
        let ends_at = unix_time + LOGIN_SECONDS;
        let signature = self.signature(name, ends_at)?.to_hex();
        let name = String::from_iter(name.bytes().map(|it| format!("{it:02x}")));
        Some(format!("{LOGIN_PREFIX}{ends_at}.{signature}.{name}"))
    }

    /// The user whose login this token is, unless it has ended at `unix_time`.
    pub fn find_login(&self, token: &str, unix_time: u64) -> Option<(&str, Proof)> {
        let mut fields = token.strip_prefix(LOGIN_PREFIX)?.splitn(3, '.');
        let ends_at = fields.next()?.parse().ok().filter(|it| unix_time < *it)?;
        let signature = blake3::Hash::from_hex(fields.next()?).ok()?;
        let byte = |pair| u8::from_str_radix(str::from_utf8(pair).ok()?, 16).ok();
        let name: Vec<u8> = fields.next()?.as_bytes().chunks(2).map(byte).collect::<Option<_>>()?;
        let name = str::from_utf8(&name).ok()?;
        let (name, user) = self.tables.users.last_up_to(name).filter(|it| **it.0 == *name)?;
        // Hashes are compared in constant time.
        (self.signature(name, ends_at)? == signature)
            .then_some((&**name, Proof::Login(user.password_stamp()?)))
    }

    fn signature(&self, name: &str, ends_at: u64) -> Option<blake3::Hash> {
        let hash = self.tables.users.get(name)?.password_hash.as_ref()?;
        let text = format!("{ends_at}\n{name}\n{hash}");
        (self.secret != Secret::default())
            .then(|| blake3::keyed_hash(&self.secret, text.as_bytes()))
    }
}

impl User {
    /// Changes with each new password, because each hash has a salt of its own.
    pub(super) fn password_stamp(&self) -> Option<u64> {
        Some(XxHash64::oneshot(0, self.password_hash.as_ref()?.as_bytes()))
    }
}
