//! The errors of gRPC calls: a status code and a message. Clients recognize etcd's errors by their
//! exact messages, so the messages must not change.

use std::borrow::Cow;
use std::fmt;

/// The status codes of gRPC that are used here.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[expect(missing_docs, reason = "gRPC defines them")]
pub enum Code {
    Ok = 0,
    Canceled = 1,
    Unknown = 2,
    InvalidArgument = 3,
    DeadlineExceeded = 4,
    NotFound = 5,
    PermissionDenied = 7,
    ResourceExhausted = 8,
    FailedPrecondition = 9,
    OutOfRange = 11,
    Unimplemented = 12,
    Internal = 13,
    Unavailable = 14,
    Unauthenticated = 16,
}

impl From<u16> for Code {
    fn from(number: u16) -> Code {
        match number {
            0 => Code::Ok,
            1 => Code::Canceled,
            3 => Code::InvalidArgument,
            4 => Code::DeadlineExceeded,
            5 => Code::NotFound,
            7 => Code::PermissionDenied,
            8 => Code::ResourceExhausted,
            9 => Code::FailedPrecondition,
            11 => Code::OutOfRange,
            12 => Code::Unimplemented,
            13 => Code::Internal,
            14 => Code::Unavailable,
            16 => Code::Unauthenticated,
            _ => Code::Unknown,
        }
    }
}

/// Why a call has failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// The kind of the error.
    pub code: Code,
    /// The description of the error that the client receives.
    pub message: Cow<'static, str>,
}

#[expect(missing_docs, reason = "the message of each constant describes it")]
impl Status {
    pub const EMPTY_KEY: Status =
        const_status(Code::InvalidArgument, "etcdserver: key is not provided");
    pub const KEY_NOT_FOUND: Status =
        const_status(Code::InvalidArgument, "etcdserver: key not found");
    pub const VALUE_PROVIDED: Status =
        const_status(Code::InvalidArgument, "etcdserver: value is provided");
    pub const LEASE_PROVIDED: Status =
        const_status(Code::InvalidArgument, "etcdserver: lease is provided");
    pub const INVALID_SORT: Status =
        const_status(Code::InvalidArgument, "etcdserver: invalid sort option");
    pub const TOO_MANY_OPERATIONS: Status =
        const_status(Code::InvalidArgument, "etcdserver: too many operations in txn request");
    pub const DUPLICATE_KEY: Status =
        const_status(Code::InvalidArgument, "etcdserver: duplicate key given in txn request");
    pub const TOO_LARGE: Status =
        const_status(Code::InvalidArgument, "etcdserver: request is too large");
    pub const COMPACTED: Status =
        const_status(Code::OutOfRange, "etcdserver: mvcc: required revision has been compacted");
    pub const FUTURE_REVISION: Status =
        const_status(Code::OutOfRange, "etcdserver: mvcc: required revision is a future revision");
    pub const NO_SPACE: Status =
        const_status(Code::ResourceExhausted, "etcdserver: mvcc: database space exceeded");
    pub const TOO_MANY_REQUESTS: Status =
        const_status(Code::ResourceExhausted, "etcdserver: too many requests");
    pub const LEASE_NOT_FOUND: Status =
        const_status(Code::NotFound, "etcdserver: requested lease not found");
    pub const LEASE_EXISTS: Status =
        const_status(Code::FailedPrecondition, "etcdserver: lease already exists");
    pub const TTL_TOO_LARGE: Status =
        const_status(Code::OutOfRange, "etcdserver: too large lease TTL");
    pub const MEMBER_NOT_FOUND: Status =
        const_status(Code::NotFound, "etcdserver: member not found");
    pub const INVALID_URLS: Status =
        const_status(Code::InvalidArgument, "etcdserver: given member URLs are invalid");
    pub const AUTH_NOT_ENABLED: Status =
        const_status(Code::FailedPrecondition, "etcdserver: authentication is not enabled");
    pub const AUTH_FAILED: Status = const_status(
        Code::InvalidArgument,
        "etcdserver: authentication failed, invalid user ID or password",
    );
    pub const NO_TOKEN: Status =
        const_status(Code::InvalidArgument, "etcdserver: user name is empty");
    pub const INVALID_TOKEN: Status =
        const_status(Code::Unauthenticated, "etcdserver: invalid auth token");
    pub const PERMISSION_DENIED: Status =
        const_status(Code::PermissionDenied, "etcdserver: permission denied");
    pub const NO_LEADER: Status = const_status(Code::Unavailable, "etcdserver: no leader");
    pub const STOPPED: Status = const_status(Code::Unavailable, "etcdserver: server stopped");
    pub const TIMED_OUT: Status = const_status(Code::Unavailable, "etcdserver: request timed out");
    pub const LEADER_LOST: Status = const_status(
        Code::Unavailable,
        "etcdserver: request timed out, possibly due to previous leader failure",
    );
}

const fn const_status(code: Code, message: &'static str) -> Status {
    Status { code, message: Cow::Borrowed(message) }
}

impl Status {
    /// An error with a custom message, for cases that have no standard etcd message.
    pub fn new(code: Code, message: impl Into<Cow<'static, str>>) -> Status {
        Status { code, message: message.into() }
    }

    /// An error for an invalid request, with `why` as its message. The message is truncated to 200
    /// characters, because it may quote a large request.
    pub fn invalid(why: impl fmt::Display) -> Status {
        Status::new(Code::InvalidArgument, format!("{:.200}", why.to_string()))
    }
}

impl fmt::Display for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {}", self.code, self.message)
    }
}

impl std::error::Error for Status {}
