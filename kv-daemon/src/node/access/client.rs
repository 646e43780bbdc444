//! Whom a request is served for, and the audit log.

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use kv_api::failure::Failure;
use kv_service::request::{Answer, Request};
use kv_service::rights::{Envelope, Principal, describe_result, describe_write};

use crate::telemetry::log_lines;

/// Only a client with an address gets into the audit log.
#[derive(Clone, Debug)]
pub struct Client(Option<Arc<(Principal, Option<IpAddr>)>>);

/// A request for the audit log. Its line is written when this is dropped, also if the client has gone away.
pub struct AuditLine {
    client: Client,
    request: String,
    result: Option<String>,
    hides_prefix: bool,
}

impl Client {
    pub(in crate::node) fn new(principal: Principal, address: Option<IpAddr>) -> Client {
        let is_known = principal != Principal::Anonymous || address.is_some();
        Client(is_known.then(|| Arc::new((principal, address))))
    }

    /// This node itself.
    pub(in crate::node) fn trusted() -> Client {
        Client::new(Principal::Trusted, None)
    }

    pub fn principal(&self) -> &Principal {
        self.0.as_ref().map_or(&Principal::Anonymous, |it| &it.0)
    }

    /// Whether the rights in the store say what it may do.
    pub(in crate::node) fn depends_on_rights(&self) -> bool {
        matches!(self.principal(), Principal::Anonymous | Principal::User(_))
    }

    /// Takes the client out of a forwarded request. Only a node can act for somebody else.
    pub fn open(&self, envelope: Envelope) -> (Client, Request) {
        let (user, request) = envelope.open();
        let is_node = *self.principal() == Principal::Trusted;
        (if is_node { Client::new(user, None) } else { self.clone() }, request)
    }

    fn address(&self) -> Option<IpAddr> {
        self.0.as_ref()?.1
    }

    pub fn without_audit(&self) -> Client {
        Client::new(self.principal().clone(), None)
    }

    /// `what` names the request and its result.
    pub fn write_audit_log(&self, what: fmt::Arguments<'_>) {
        let (principal, Some(address)) = (self.principal(), self.address()) else { return };
        let default_name = if *principal == Principal::Trusted { "a node" } else { "somebody" };
        let who = principal.name().unwrap_or(default_name);
        let kind = if matches!(principal, Principal::User(_)) { "user " } else { "" };
        // A user is one client, however many machines run its program.
        let client = match principal.name() {
            Some(_) => format!("{kind}{who}"),
            None => format!("{who} at {address}"),
        };
        log_lines::audit(client, format_args!("{kind}{who} at {address}: {what}"));
    }

    /// The line for a request, if it gets one.
    pub fn audit(
        &self,
        request: &Request,
        takes_all_writes: bool,
        hides_keys: bool,
    ) -> Option<Box<AuditLine>> {
        self.address()?;
        let request = describe_write(request, takes_all_writes)?;
        let hides_prefix = hides_keys
            && ["set the quota", "remove the quota"].iter().any(|it| request.starts_with(it));
        Some(Box::new(AuditLine { client: self.clone(), request, result: None, hides_prefix }))
    }
}

/// A text about a quota, without the prefix that it quotes.
pub fn without_prefix(text: &str) -> String {
    match text.split_once('"').zip(text.rsplit_once('"')) {
        Some(((before, _), (_, after))) => format!("{before}(hidden){after}"),
        None => text.to_owned(),
    }
}

impl AuditLine {
    pub fn finish<E: Clone + Into<Failure>>(mut self, result: Result<&Answer, &E>) {
        let failure = result.map_err(|it| it.clone().into());
        self.result = Some(describe_result(failure.as_ref().copied()));
    }
}

impl Drop for AuditLine {
    fn drop(&mut self) {
        let result = self.result.as_deref().unwrap_or("the outcome is unknown");
        let show = if self.hides_prefix { without_prefix } else { str::to_owned };
        self.client.write_audit_log(format_args!("{}: {}", show(&self.request), show(result)));
    }
}
