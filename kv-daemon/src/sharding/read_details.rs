//! What only the node that has read a key knows. Between clusters it travels in the same headers as
//! to the client, because the encoding of an answer has no room for it.

use hyper::HeaderMap;
use hyper::header::HeaderName;
use kv_client::internal::pool::HttpResponse;

static TTL: HeaderName = HeaderName::from_static("kv-ttl-ms");
pub static LAST_CONTACT: HeaderName = HeaderName::from_static("kv-last-contact-ms");

#[derive(Clone, Copy, Debug, Default)]
pub struct ReadDetails {
    /// The time to live of the key, if it expires.
    pub ttl_ms: Option<u64>,
    /// For a stale read: the time since the node last heard from its leader.
    pub last_contact_ms: Option<u64>,
}

impl ReadDetails {
    pub fn of(reply: &HttpResponse) -> ReadDetails {
        ReadDetails {
            ttl_ms: reply.numeric_header(&TTL),
            last_contact_ms: reply.numeric_header(&LAST_CONTACT),
        }
    }

    pub fn add_to(self, headers: &mut HeaderMap) {
        for (name, millis) in [(&TTL, self.ttl_ms), (&LAST_CONTACT, self.last_contact_ms)] {
            if let Some(millis) = millis {
                headers.insert(name, millis.into());
            }
        }
    }
}
