//! A batch whose items can't all end in time.

use crate::rig::story;
use crate::ring::address;
use std::time::Duration;
use thrifty::core::request::quorum::Consistency;
use thrifty::wire::convert;
use thrifty::wire::store::{
    BatchItem, BatchRequest, BatchResult, Options, PutRequest, batch_item, batch_result,
};
use tonic::Code;

fn put(key: &str, consistency: Consistency) -> BatchItem {
    let options = Some(Options { consistency: convert::consistency_to(consistency), ..Options::default() });
    let put = PutRequest { key: key.to_owned().into(), options, ..PutRequest::default() };
    BatchItem { item: Some(batch_item::Item::Put(put)) }
}

#[test]
fn batch_reports_the_outcome_of_each_item_within_its_deadline() {
    story(async |rig| {
        let client = rig.client(&rig.ring_of(3).await[..1]).await;
        let [here, there] = [0, 1].map(|host| rig.keys_of(host).next().unwrap());
        rig.pause(1);
        rig.pause(2);
        let mut items = vec![put(&here, Consistency::One)];
        items.resize(6, put(&there, Consistency::Quorum));
        let mut request = tonic::Request::new(BatchRequest { items });
        request.set_timeout(Duration::from_secs(1));
        let results = client.store_at(&address(0)).batch(request).await.unwrap().into_inner().results;
        std::assert_matches!(results[0].result, Some(batch_result::Result::Put(_)), "{:?}", results[0]);
        let failed = |result: &BatchResult| matches!(result.result, Some(batch_result::Result::Failure(_)));
        assert!(results[1..].iter().all(failed), "{results:?}");
        let Some(batch_result::Result::Failure(last)) = &results[5].result else { unreachable!() };
        assert!(!last.outcome_unknown && last.code == i32::from(Code::Unavailable), "never begun: {last:?}");
    });
}
