//! Calls of gRPC with any bytes as their message.

use bytes::{Buf, BufMut, Bytes};
use std::time::Duration;
use thrifty::core::ring::protocol::LOGS;
use thrifty::wire::channel::Channel;
use thrifty::wire::pipe::PROTOCOL;
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::{Request, Status};

/// Sends the bytes of one message, and reads one reply if it comes in time.
pub(crate) async fn send_raw(channel: &Channel, method: &'static str, message: Bytes) {
    let mut client = tonic::client::Grpc::new(channel.clone());
    client.ready().await.unwrap();
    let mut request = Request::new(tokio_stream::once(message));
    // Without it, a node reads no message of a link.
    request.metadata_mut().insert(PROTOCOL, LOGS.into());
    request.set_timeout(Duration::from_millis(500));
    let path = tonic::codegen::http::uri::PathAndQuery::from_static(method);
    let talk = async {
        if let Ok(response) = client.streaming(request, path, Raw).await {
            let _answer_or_error = response.into_inner().message().await;
        }
    };
    let _enough = tokio::time::timeout(Duration::from_millis(500), talk).await;
}

/// A codec that passes messages on as raw bytes.
#[derive(Default, Clone, Copy)]
struct Raw;

impl Codec for Raw {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Raw;
    type Decoder = Raw;

    fn encoder(&mut self) -> Raw {
        Raw
    }

    fn decoder(&mut self) -> Raw {
        Raw
    }
}

impl Encoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, item: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put(item);
        Ok(())
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::default()
    }
}

impl Decoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::default()
    }
}
