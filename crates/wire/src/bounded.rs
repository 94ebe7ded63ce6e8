//! The codec of all services: protobuf, but messages with too many fields are refused.
//!
//! An empty submessage has two bytes, and a hundred times as many once it is decoded. So a message of the largest size
//! could be built to take hundreds of megabytes of memory. That is why the codec counts the fields before it decodes a
//! message.
//!
//! It counts the fields at the top level, and the items of the transactions in a pipeline.

use super::MAX_MESSAGE_BYTES;
use super::store::PipelineRequest;
use bytes::{Buf, BufMut};
use prost::Message;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use std::any::TypeId;
use tonic::Status;
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic_prost::{ProstCodec, ProstDecoder, ProstEncoder};

/// The most fields at the top level of a message. The longest valid message has the digests of all segments of the
/// largest ring.
const MAX_FIELDS: usize = (1 << 16) + 64;

/// The most items of all transactions in a message of a pipeline. A valid item has at least 7 bytes, so only invalid
/// ones end the pipeline.
const MAX_ITEMS: usize = MAX_MESSAGE_BYTES / 7;

/// The numbers of `PipelineRequest.requests` and `PipelinedRequest.transact`.
const TO_ITEMS: [u32; 2] = [1, 9];

/// A larger message consists mostly of values, which should not be copied once more.
const MOST_COPIED: usize = 64 << 10;

/// The first size of a call's buffer, which grows with its messages. A request keeps it alive, because its key and value
/// are parts of it. With the default of 8 KiB, an overloaded node would fill its memory with them.
const FIRST_BUFFER_BYTES: usize = 256;

/// The size of the smallest field.
const LEAST_BYTES: usize = 2;

/// The codec that encodes `T` and decodes `U`.
#[derive(Debug)]
pub struct Bounded<T, U>(ProstCodec<T, U>);

impl<T, U> Default for Bounded<T, U> {
    fn default() -> Self {
        Bounded(ProstCodec::default())
    }
}

impl<T, U> Codec for Bounded<T, U>
where
    T: Message + Send + 'static,
    U: Message + Default + Send + 'static,
{
    type Encode = T;
    type Decode = U;
    type Encoder = VecEncoder<T>;
    type Decoder = BoundedDecoder<U>;

    fn encoder(&mut self) -> VecEncoder<T> {
        VecEncoder(self.0.encoder())
    }

    fn decoder(&mut self) -> BoundedDecoder<U> {
        BoundedDecoder(self.0.decoder())
    }
}

/// The half of [`Bounded`] that encodes. The buffer of tonic calls `memcpy` for each byte of a number, so a message is
/// encoded into a vector first.
#[derive(Debug)]
pub struct VecEncoder<T>(ProstEncoder<T>);

impl<T: Message> Encoder for VecEncoder<T> {
    type Item = T;
    type Error = Status;

    fn encode(&mut self, message: T, out: &mut EncodeBuf<'_>) -> Result<(), Status> {
        let bytes = message.encoded_len();
        if bytes > MOST_COPIED {
            return self.0.encode(message, out);
        }
        let mut encoded = Vec::with_capacity(bytes);
        message.encode_raw(&mut encoded);
        out.put_slice(&encoded);
        Ok(())
    }
}

/// The half of [`Bounded`] that decodes.
#[derive(Debug)]
pub struct BoundedDecoder<U>(ProstDecoder<U>);

impl<U: Message + Default + 'static> Decoder for BoundedDecoder<U> {
    type Item = U;
    type Error = Status;

    fn decode(&mut self, message: &mut DecodeBuf<'_>) -> Result<Option<U>, Status> {
        // The whole message is in one chunk.
        let exceeds =
            |path, most| message.remaining() > most * LEAST_BYTES && fields(message.chunk(), path) > most;
        if exceeds(&[], MAX_FIELDS) {
            return Err(Status::invalid_argument(format!("a message has at most {MAX_FIELDS} fields")));
        }
        if TypeId::of::<U>() == TypeId::of::<PipelineRequest>() && exceeds(&TO_ITEMS, MAX_ITEMS) {
            return Err(Status::invalid_argument("a transaction has items without keys"));
        }
        self.0.decode(message)
    }

    fn buffer_settings(&self) -> BufferSettings {
        // The second number only concerns encoders.
        BufferSettings::new(FIRST_BUFFER_BYTES, 0)
    }
}

/// How many fields all submessages at this path have. It stops where a message is malformed, as the decoder does.
fn fields(mut message: &[u8], path: &[u32]) -> usize {
    let mut count = 0;
    while let Ok((tag, kind)) = decode_key(&mut message) {
        let mut field = message;
        if skip_field(kind, tag, &mut message, DecodeContext::default()).is_err() {
            break;
        }
        count += match path {
            [] => 1,
            [next, rest @ ..] if (tag, kind) == (*next, WireType::LengthDelimited) => {
                decode_varint(&mut field).map_or(0, |length| fields(&field[..length as usize], rest))
            }
            _ => 0,
        };
    }
    count
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::pipelined_request::Request;
    use crate::store::{
        DigestsResponse, LinkRequest, PipelinedRequest, Question, SegmentDigest, TransactRequest,
    };

    #[test]
    fn the_largest_ring_fits_and_too_many_empty_fields_are_refused() {
        let one =
            SegmentDigest { segment: u16::MAX.into(), digest: vec![7; 16].into(), ..Default::default() };
        let all = DigestsResponse { epoch: u64::MAX, segments: vec![one; 1 << 16] }.encode_to_vec();
        assert!(all.len() < MAX_MESSAGE_BYTES && fields(&all, &[]) <= MAX_FIELDS);
        let frame =
            |questions| LinkRequest { questions: vec![Question::default(); questions], ..Default::default() };
        assert_eq!(fields(&frame(MAX_FIELDS + 1).encode_to_vec(), &[]), MAX_FIELDS + 1);
        assert_eq!(frame(MAX_FIELDS).encoded_len(), MAX_FIELDS * LEAST_BYTES);
        assert!(size_of::<Question>() * MAX_FIELDS < 16 << 20, "the most memory of such a message");
        assert_eq!(fields(&vec![0xff; 1 << 20], &[]), 0, "it is not protobuf");
    }

    #[test]
    fn the_items_of_all_transactions_in_a_pipeline_are_counted() {
        let (conditions, operations) = (vec![Default::default(); 2], vec![Default::default(); 3]);
        let request = Some(Request::Transact(TransactRequest { conditions, operations, options: None }));
        let requests = vec![PipelinedRequest { number: 1, request, ..Default::default() }; 10];
        assert_eq!(fields(&PipelineRequest { requests, cancelled: vec![1] }.encode_to_vec(), &TO_ITEMS), 50);
    }
}
