//! Names the client of an HTTP request between nodes. The header counts only with a node's certificate.
//!
//! Without it, a request is the node's own and may do everything. So each function that sends one takes a
//! [`Principal`], and calls [`add`] itself.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hyper::header::{HeaderMap, HeaderName, HeaderValue};
use kv_service::rights::Principal;

pub static USER: HeaderName = HeaderName::from_static("kv-user");

pub fn add(headers: &mut HeaderMap, user: &Principal) {
    if *user != Principal::Trusted {
        let text = STANDARD.encode(user.guard(&[]));
        headers.insert(&USER, HeaderValue::try_from(text).expect("base64 is visible ASCII"));
    }
}

pub fn read(headers: &HeaderMap) -> Principal {
    let decode = |text| Principal::unguard(&STANDARD.decode(text).ok()?.into())?.ok();
    headers.get(&USER).map_or(Principal::Trusted, |it| decode(it).unwrap_or_default().0)
}
