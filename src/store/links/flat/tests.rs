use super::*;
use crate::core::coordinator::TraceId;
use crate::core::record::Version;
use crate::core::record::ttl::Ttl;
use crate::core::request::change::Condition;

const AT: Version = Version { hlc: 2, node: 3 };

/// The bytes of [`AT`].
const AT_BYTES: [u8; 16] = [0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0, 3];

fn written(write: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut flat = Vec::new();
    write(&mut flat);
    flat
}

/// The only item of a buffer, which has the number 9.
fn only(flat: Vec<u8>) -> Item {
    let [Some((9, item))] = <[_; 1]>::try_from(Vec::from_iter(items(flat.into()))).unwrap() else { panic!() };
    item
}

fn record() -> Record {
    Record { expires_at_ms: Some(5), content_type: "a/b".into(), ..Record::value(AT, "v") }
}

fn put(value: impl Into<Bytes>, ttl: Option<Ttl>, condition: Option<Condition>) -> Request {
    let edit = Edit::Put { value: value.into(), content_type: "t".into(), ttl };
    Request::new("k".into(), Operation::Change(Change { condition, edit }), Consistency::Quorum)
}

fn forwarded(request: Request) -> Option<Vec<u8>> {
    let (forward, mut flat) = (
        Forward {
            window: request.window,
            allowance: request.allowance,
            request: request.into(),
            timeout_ms: 7,
            deadline_us: 8,
        },
        Vec::new(),
    );
    put_request(9, &forward, &mut flat).then_some(flat)
}

const WINDOW: Window = Window { id: 1, epoch: 2, floor: 3, ceiling: 4, is_repeat: true };

#[test]
fn results_arrive_as_they_were_given() {
    for (kind, consistency) in REPLIES.into_iter().zip(CONSISTENCIES.into_iter().cycle()) {
        let (value, content_type) = ("v".into(), "a/b".into());
        let reply = Reply::new(kind, AT, consistency, 4);
        let (sum, value_bytes) = if kind == RequestKind::Increment { (-6, 0) } else { (0, 7) };
        let reply =
            Box::new(Reply { value, content_type, expires_at_ms: Some(5), sum, value_bytes, ..reply });
        assert_eq!(only(written(result_to(9, &mut Ok(reply.clone())).unwrap())).result(), Some(Ok(reply)));
    }
    let not_found = only(written(result_to(9, &mut Err(StoreError::NotFound)).unwrap()));
    assert_eq!(not_found.result(), Some(Err(Failure::NotFound)));
}

#[test]
fn requests_arrive_as_they_were_sent() {
    let of = |operation, consistency| Request::new("k".into(), operation, consistency);
    for request in [
        Request { fallback_to_one: true, ..of(Operation::Get, Consistency::One) },
        Request { allowance: Some(20_000), ..of(Operation::Get, Consistency::Quorum) },
        of(Operation::Change(Change { condition: None, edit: Edit::Delete }), Consistency::All),
        of(Operation::Run("program".into()), Consistency::Quorum),
        put("", None, None),
        Request { window: Some(WINDOW), ..put("v", None, None) },
        put("v", Ttl::from_ms(5).ok(), None),
    ] {
        let Forward { request: got, timeout_ms, deadline_us, .. } =
            only(forwarded(request.clone()).unwrap()).request().unwrap();
        assert_eq!((&*got, timeout_ms, deadline_us), (&request, 7, 8));
    }
    let without_key = Request { key: Bytes::new(), ..put("v", None, None) };
    std::assert_matches!(only(forwarded(without_key).unwrap()).request(), Err(StoreError::Invalid(_)));
}

#[test]
fn what_the_format_would_cut_short_and_what_is_large_has_no_flat_form() {
    let large = || Bytes::from(vec![0; MAX_COPIED_BYTES + 1]);
    for request in [
        put(large(), None, None),
        put("v", None, Some(Condition::Absent)),
        put("v", Some(Ttl::from_ms(5).unwrap().ending_at(Some(6))), None),
        Request { trace: TraceId::new(1), ..put("v", None, None) },
        Request { operation: Operation::GetRecord, ..put("v", None, None) },
    ] {
        assert_eq!(forwarded(request), None);
    }
    let reply = |kind| Reply::new(kind, AT, Consistency::Quorum, 1);
    for reply in [
        Reply::of_record(record()),
        reply(RequestKind::Step),
        Reply { value: large(), ..reply(RequestKind::Get) },
    ] {
        let mut result = Ok(Box::new(reply.clone()));
        assert!(result_to(9, &mut result).is_none());
        assert_eq!(*result.unwrap(), reply);
    }
}

#[test]
fn the_format_stays_the_same() {
    let item = |kind, body: &[&[u8]]| {
        let length = 1 + body.concat().len() as u32;
        [&9_u64.to_be_bytes()[..], &length.to_be_bytes(), &[kind], &body.concat()].concat()
    };
    assert_eq!(written(result_to(9, &mut Err(StoreError::NotFound)).unwrap()), item(1, &[]));
    let reply = Reply { sum: 5, ..Reply::new(RequestKind::Increment, AT, Consistency::Quorum, 4) };
    assert_eq!(
        written(result_to(9, &mut Ok(Box::new(reply))).unwrap()),
        item(0, &[&[3, 1], &4_u64.to_be_bytes(), &5_u64.to_be_bytes(), &AT_BYTES, &[1]])
    );
    assert_eq!(
        forwarded(put("v", Ttl::from_ms(5).ok(), None)).unwrap(),
        item(
            2,
            &[
                &7_u32.to_be_bytes(),
                &8_u64.to_be_bytes(),
                &[1, 0, 0, 1],
                b"k",
                &5_u64.to_be_bytes(),
                &[1],
                b"tv"
            ]
        )
    );
}

#[test]
fn a_buffer_that_is_cut_off_ends_with_a_malformed_item() {
    let one = forwarded(put("v", None, None)).unwrap();
    for end in 1..one.len() {
        let found = items([&one[..], &one[..end]].concat().into()).map(|item| item.is_some());
        assert_eq!(Vec::from_iter(found), [true, false]);
    }
}
