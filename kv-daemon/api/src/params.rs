//! Decodes the key in a path, and the parameters in a query string. Keys are bytes, and are
//! percent-decoded exactly once.

use std::borrow::Cow;

use crate::keys::KEY_BYTES_MAX;

const ROUNDED_NUMBER_ADVICE: &str = "which may be rounded: send all digits. If the client cannot, \
    restore the cluster with --restore-revision-bump, which keeps revisions short but can make \
    fencing numbers go back";

/// A request has at most this many parameters. The limit is needed because the check for
/// duplicates takes quadratic time.
const PARAMS_MAX: usize = 64;

/// Why a path has no valid key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyError {
    /// The key has no bytes.
    Empty,
    /// The key has more than [`KEY_BYTES_MAX`] bytes.
    TooLong,
    /// A `%` that is not followed by two hex digits.
    BadEscape,
}

/// The key of a `/kv/{key}` path: everything after `/kv/`, percent-decoded once.
pub fn decode_key(raw: &str) -> Result<Cow<'_, [u8]>, KeyError> {
    let key = percent_decode(raw.as_bytes(), false).ok_or(KeyError::BadEscape)?;
    match key.len() {
        0 => Err(KeyError::Empty),
        len if KEY_BYTES_MAX < len => Err(KeyError::TooLong),
        _ => Ok(key),
    }
}

/// What is wrong with a parameter or a header, as a sentence without the full stop.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BadParam(pub String);

/// The parameters of a query. Each handler removes the parameters that it knows. If one is left,
/// [`Params::finish`] returns an error that names it, so that a misspelt name is never ignored.
#[derive(Debug, Default)]
pub struct Params<'a> {
    /// The parameters that have not been taken yet.
    remaining: Vec<Param<'a>>,
}

/// A name and its value, decoded.
type Param<'a> = (Cow<'a, [u8]>, Cow<'a, [u8]>);

impl<'a> Params<'a> {
    /// Whether no parameters are left. Most requests have none.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.remaining.is_empty()
    }

    /// Splits and decodes a query, as for HTML forms: `+` is a space, `%2B` is a plus.
    pub fn parse(query: &'a str) -> Result<Params<'a>, BadParam> {
        let mut remaining: Vec<Param<'a>> = Vec::new();
        for pair in query.split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let decode = |text: &'a str| {
                percent_decode(text.as_bytes(), true).ok_or_else(|| {
                    BadParam(format!("`{text}` has a % without two hex digits after it"))
                })
            };
            let (name, value) = (decode(name)?, decode(value)?);
            // Probes that were written for etcd repeat this one, instead of using commas.
            if *name == *b"exclude"
                && let Some((_, list)) = remaining.iter_mut().find(|(it, _)| *it == name)
            {
                list.to_mut().extend([b",", &*value].concat());
                continue;
            }
            if remaining.iter().any(|(existing_name, _)| *existing_name == name) {
                return Err(BadParam(format!(
                    "`{}` is given twice",
                    String::from_utf8_lossy(&name)
                )));
            }
            if remaining.len() == PARAMS_MAX {
                return Err(BadParam(format!("there are more than {PARAMS_MAX} parameters")));
            }
            remaining.push((name, value));
        }
        Ok(Params { remaining })
    }

    /// Removes a parameter and returns its value as bytes, if the parameter is present.
    pub fn take(&mut self, name: &str) -> Option<Cow<'a, [u8]>> {
        if self.remaining.is_empty() {
            return None;
        }
        let index = self
            .remaining
            .iter()
            .position(|(param_name, _)| param_name.as_ref() == name.as_bytes())?;
        Some(self.remaining.swap_remove(index).1)
    }

    /// Removes a parameter and returns its value as text, if the parameter is present.
    pub fn take_text(&mut self, name: &str) -> Result<Option<String>, BadParam> {
        match self.take(name) {
            None => Ok(None),
            Some(value) => String::from_utf8(value.into_owned())
                .map(Some)
                .map_err(|_| BadParam(format!("`{name}` is not UTF-8"))),
        }
    }

    /// Removes a boolean parameter and returns its value. `?keys`, `?keys=true`, `?keys=1` are on;
    /// `false` and `0` are off. Case does not matter, because Python writes `True`.
    pub fn take_flag(&mut self, name: &str) -> Result<bool, BadParam> {
        match self.take(name).map(|it| it.to_ascii_lowercase()).as_deref() {
            None | Some(b"false" | b"0") => Ok(false),
            Some(b"" | b"true" | b"1") => Ok(true),
            Some(_) => {
                Err(BadParam(format!("`{name}` is a switch: it must be true, false or empty")))
            }
        }
    }

    /// Removes a parameter and returns its value as a whole number, if the parameter is present.
    pub fn take_number(&mut self, name: &str) -> Result<Option<u64>, BadParam> {
        let Some(text) = self.take_text(name)? else { return Ok(None) };
        match text.parse::<u64>() {
            Ok(number) if !text.starts_with('+') => Ok(Some(number)),
            _ if text.contains('.') && text.parse().is_ok_and(|it: f64| 1e14 <= it) => {
                Err(BadParam(format!("`{name}` is `{text}`, {ROUNDED_NUMBER_ADVICE}")))
            }
            _ => Err(BadParam(format!("`{name}` must be a whole number, not `{text}`"))),
        }
    }

    /// Fails if a parameter is left that the handler has not taken.
    pub fn finish(self) -> Result<(), BadParam> {
        self.refuse_unknown(|_| false)
    }

    /// Fails if a parameter is left whose name is not known.
    pub fn refuse_unknown(&self, is_known: impl Fn(&[u8]) -> bool) -> Result<(), BadParam> {
        match self.remaining.iter().find(|(name, _)| !is_known(name)) {
            None => Ok(()),
            Some((name, _)) => {
                let name = String::from_utf8_lossy(name);
                let advice = match &*name {
                    // Consul has these.
                    "recurse" | "keys" => "for the keys with a prefix, use /kv?prefix=PREFIX",
                    _ => "check its spelling",
                };
                Err(BadParam(format!("`{name}` is not a parameter of this request; {advice}")))
            }
        }
    }
}

/// Replaces each `%xx` by its byte. If `plus_is_space`, also replaces `+` by a space. Returns
/// `None` if a `%` is not followed by two hex digits.
pub fn percent_decode(raw: &[u8], plus_is_space: bool) -> Option<Cow<'_, [u8]>> {
    if !raw.iter().any(|b| *b == b'%' || (plus_is_space && *b == b'+')) {
        return Some(Cow::Borrowed(raw));
    }
    let hex_digit = |b: Option<&u8>| b.and_then(|b| char::from(*b).to_digit(16));
    let mut decoded = Vec::with_capacity(raw.len());
    let mut offset = 0;
    while let Some(byte) = raw.get(offset) {
        match byte {
            b'%' => {
                let value = hex_digit(raw.get(offset + 1))? << 4 | hex_digit(raw.get(offset + 2))?;
                decoded.push(u8::try_from(value).ok()?);
                offset += 3;
                continue;
            }
            b'+' if plus_is_space => decoded.push(b' '),
            other => decoded.push(*other),
        }
        offset += 1;
    }
    Some(Cow::Owned(decoded))
}

/// Parses the id of a lease: decimal, or hexadecimal as etcdctl prints it, with 16 digits. Sixteen
/// decimal digits are hexadecimal only if the first one is 0.
pub fn parse_lease_id(text: &str) -> Result<u64, String> {
    let is_hex = text.contains(|it: char| it.is_ascii_alphabetic())
        || (text.len() == 16 && text.starts_with('0'));
    let digits = text.strip_prefix("0x").unwrap_or(text);
    let id = u64::from_str_radix(digits, if is_hex { 16 } else { 10 }).ok();
    // A short word such as `add` is more likely a mistake than an id.
    id.filter(|_| !text.starts_with('+') && (!is_hex || 12 <= text.len() || digits != text))
        .ok_or_else(|| format!("`{text}` is not a lease id, such as 7 or 694d5765fc71500b"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_the_rest_of_the_path_decoded_once() {
        let rows: [(&str, &[u8]); 11] = [
            ("color", b"color"),
            ("app/color", b"app/color"),
            ("/a", b"/a"),
            ("a/", b"a/"),
            ("/", b"/"),
            ("a+b", b"a+b"),
            ("..", b".."),
            ("%00", b"\0"),
            ("%ff%FE", b"\xff\xfe"),
            ("%252F", b"%2F"),
            ("a%2Fb%3Fc", b"a/b?c"),
        ];
        for (raw, expected) in rows {
            assert_eq!(decode_key(raw).unwrap(), expected, "{raw}");
        }
    }

    #[test]
    fn keys_outside_the_rules_are_refused() {
        assert_eq!(decode_key(""), Err(KeyError::Empty));
        assert_eq!(decode_key("%"), Err(KeyError::BadEscape));
        assert_eq!(decode_key("a%2"), Err(KeyError::BadEscape));
        assert_eq!(decode_key("a%zz"), Err(KeyError::BadEscape));
        assert_eq!(decode_key("%+1"), Err(KeyError::BadEscape));
        assert_eq!(decode_key(&"k".repeat(KEY_BYTES_MAX + 1)), Err(KeyError::TooLong));
        assert!(decode_key(&"%6b".repeat(KEY_BYTES_MAX)).is_ok());
    }

    #[test]
    fn parameters_are_taken_or_refused_by_name() {
        let mut params = Params::parse("prefix=app%2F&keys&limit=7&count=false").unwrap();
        assert_eq!(params.take("prefix").as_deref(), Some(&b"app/"[..]));
        assert_eq!(params.take_flag("keys"), Ok(true));
        assert_eq!(params.take_flag("count"), Ok(false));
        assert_eq!(params.take_number("limit"), Ok(Some(7)));
        assert_eq!(params.take_number("limit"), Ok(None));
        assert_eq!(params.finish(), Ok(()));

        let params = Params::parse("csa=7").unwrap();
        assert!(params.finish().unwrap_err().0.contains("`csa`"));
        let params = Params::parse("recurse").unwrap();
        assert!(params.finish().unwrap_err().0.contains("/kv?prefix="));
    }

    #[test]
    fn parameters_are_decoded_as_forms_are() {
        let mut params = Params::parse("a=x+y&b=x%2By&c=1=2&d=%ff").unwrap();
        assert_eq!(params.take("a").as_deref(), Some(&b"x y"[..]));
        assert_eq!(params.take("b").as_deref(), Some(&b"x+y"[..]));
        assert_eq!(params.take("c").as_deref(), Some(&b"1=2"[..]));
        assert!(params.take_text("d").unwrap_err().0.contains("UTF-8"));
    }

    #[test]
    fn broken_queries_are_refused() {
        assert!(Params::parse("a=%2").unwrap_err().0.contains('%'));
        let names: Vec<String> = (0..=PARAMS_MAX).map(|name| name.to_string()).collect();
        assert!(Params::parse(&names[1..].join("&")).is_ok());
        assert!(Params::parse(&names.join("&")).unwrap_err().0.contains("64"));
        assert!(Params::parse("cas=1&cas=2").unwrap_err().0.contains("twice"));
        let number_error = |text| Params::parse(text).unwrap().take_number("n").unwrap_err();
        for text in ["n=", "n=-1", "n=%2B1", "n=1.5", "n=99999999999999999999"] {
            assert!(number_error(text).0.contains("whole number"), "{text}");
        }
        let mut params = Params::parse("keys=maybe").unwrap();
        assert!(params.take_flag("keys").unwrap_err().0.contains("switch"));
    }
}
