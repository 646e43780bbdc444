//! Encodes the commands and states of a [`TypedState`](crate::typed::TypedState). The library's
//! user defines these types, so encoding may fail, and the values may be much larger than the
//! message headers that the rest of `codec` encodes.

use bincode::config::{Configuration, Fixint, Limit, LittleEndian};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::state_machine::Malformed;

/// The most bytes that are decoded for one value. Without a limit, a corrupt length field could
/// cause a huge allocation and abort the process.
const BYTES_MAX: usize = i32::MAX as usize;

const CONFIG: Configuration<LittleEndian, Fixint, Limit<BYTES_MAX>> =
    bincode::config::standard().with_fixed_int_encoding().with_limit::<BYTES_MAX>();

pub(crate) fn encode<T: Serialize>(value: &T) -> Result<Vec<u8>, Malformed> {
    let mut bytes = Vec::new();
    match bincode::serde::encode_into_std_write(value, &mut bytes, CONFIG) {
        Ok(_) => Ok(bytes),
        Err(error) => Err(codec_error::<T>("encoded", &error.to_string())),
    }
}

pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Malformed> {
    match bincode::serde::decode_from_slice(bytes, CONFIG) {
        Ok((value, bytes_read)) if bytes_read == bytes.len() => Ok(value),
        Ok((_, bytes_read)) => Err(codec_error::<T>(
            "decoded",
            &format!("{} bytes are left over", bytes.len() - bytes_read),
        )),
        Err(error) => Err(codec_error::<T>("decoded", &error.to_string())),
    }
}

fn codec_error<T>(verb: &str, why: &str) -> Malformed {
    Malformed::new(format!("a {} cannot be {verb}: {why}", std::any::type_name::<T>()))
}
