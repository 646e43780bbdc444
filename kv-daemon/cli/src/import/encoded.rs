//! Notices that the values of an input look like base64, which other stores use in their dumps.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

#[derive(Default)]
pub struct Base64Values {
    has_other: bool,
    /// Values such as `true` or `8080` are valid base64 only by chance.
    by_chance_count: u64,
    typical_count: u64,
}

impl Base64Values {
    pub fn add(&mut self, value: &[u8]) {
        if self.has_other || value.is_empty() {
            return;
        }
        match STANDARD.decode(value) {
            Ok(decoded) if is_typical(value, &decoded) => self.typical_count += 1,
            Ok(_) => self.by_chance_count += 1,
            Err(_) => self.has_other = true,
        }
    }

    pub fn are_all(&self) -> bool {
        !self.has_other && self.by_chance_count.max(1) <= self.typical_count
    }
}

fn is_typical(value: &[u8], decoded: &[u8]) -> bool {
    let is_text = str::from_utf8(decoded)
        .is_ok_and(|it| it.chars().all(|c| !c.is_control() || c.is_ascii_whitespace()));
    let kinds = [u8::is_ascii_uppercase, u8::is_ascii_lowercase, u8::is_ascii_digit];
    let is_mixed = 16 <= value.len() && kinds.into_iter().all(|kind| value.iter().any(kind));
    is_text || is_mixed || value.ends_with(b"=")
}
