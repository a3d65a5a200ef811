//! MessagePack encoding of the bodies of server-to-server RPCs.

use bytes::Bytes;
use mesh_net::msgpack;
use serde::Serialize;
use serde::de::DeserializeOwned;

pub(crate) fn write<T: Serialize>(value: &T) -> Result<Bytes, String> {
    msgpack::to_vec(value).map(Bytes::from).map_err(|error| error.to_string())
}

pub(crate) fn decode_rpc<T: DeserializeOwned>(body: &[u8]) -> Result<T, String> {
    msgpack::from_slice(body).map_err(|error| mesh_net::tls::describe(&error))
}
