//! The asking end of a pipe, without a transport.

use super::*;
use futures_util::{FutureExt, StreamExt};
use std::ops::Range;

/// A protocol whose questions are sizes and whose answers are numbers. It puts both into vectors of strings.
struct Sizes;

impl Protocol for Sizes {
    /// A size, and the two times.
    type Ask = (usize, (u32, u64));
    type Answer = u64;
    type Tag = u64;
    type Questions = prost_types::FieldMask;
    type Answers = prost_types::FieldMask;

    const CANCELS: bool = true;

    fn size((size, _): &Self::Ask) -> usize {
        *size
    }

    fn times((_, (timeout_ms, deadline_us)): &mut Self::Ask) -> Option<(&mut u32, &mut u64)> {
        Some((timeout_ms, deadline_us))
    }

    fn is_supported(headers: &MetadataMap) -> bool {
        !headers.contains_key("old")
    }

    fn age_us(_: &Self::Answers) -> u64 {
        AGE_US
    }

    fn frame(questions: Vec<(u64, Self::Ask)>, cancelled: Vec<u64>) -> Self::Questions {
        let asked = questions.into_iter().map(|(number, _)| number.to_string());
        let cancelled = cancelled.into_iter().map(|number| format!("not {number}"));
        prost_types::FieldMask { paths: asked.chain(cancelled).collect() }
    }

    fn answers(frame: Self::Answers) -> impl Iterator<Item = (u64, Option<u64>)> {
        frame.paths.into_iter().map(|number| (number.parse().unwrap(), number.parse().ok()))
    }
}

const LONG: (u32, u64) = (3_600_000, 0);

const AGE_US: u64 = 7_000_000;

/// A pipe that the other end has accepted.
fn pipe() -> (Pipe<Sizes>, Frames<Sizes>) {
    let (pipe, frames) = Pipe::new(None);
    pipe.0.change(|state| state.read_clock(0));
    (pipe, frames)
}

/// The next frame; `None` if there is none yet.
fn next(frames: &mut Frames<Sizes>) -> Option<Vec<String>> {
    frames.next().now_or_never().map(|frame| frame.unwrap().paths)
}

fn answer(pipe: &Pipe<Sizes>, number: u64) {
    pipe.0.answered(prost_types::FieldMask { paths: vec![number.to_string()] });
}

#[test]
fn nothing_but_the_hello_is_sent_before_the_other_end_accepts() {
    let hello = prost_types::FieldMask { paths: vec!["hello".into()] };
    let (pipe, mut frames) = Pipe::<Sizes>::new(Some(hello));
    let asked = pipe.ask((1, LONG));
    assert_eq!(next(&mut frames).unwrap(), ["hello"]);
    assert_eq!(next(&mut frames), None);
    pipe.0.close();
    assert_eq!(asked.now_or_never(), Some(Err(Unanswered::NeverSent)));
}

#[test]
fn neither_an_old_node_nor_the_error_page_of_a_proxy_gets_a_question() {
    for (content_type, why) in
        [("application/grpc", Unanswered::TooOld), ("text/html", Unanswered::NeverSent)]
    {
        let (pipe, mut frames) = Pipe::<Sizes>::new(None);
        let asked = pipe.ask((1, LONG));
        let mut headers = MetadataMap::new();
        headers.insert("old", 1.into());
        headers.insert("content-type", content_type.parse().unwrap());
        pipe.0.change(|state| state.accepted(headers));
        assert_eq!(asked.now_or_never(), Some(Err(why)));
        assert_eq!(frames.next().now_or_never(), Some(None));
        assert!(pipe.is_broken());
    }
}

#[tokio::test(start_paused = true)]
async fn only_an_idle_pipe_with_an_old_reading_asks_for_the_clock() {
    let (pipe, mut frames) = pipe();
    let pipes = PipePair { small: None, large: Some(pipe) };
    let mut refresh = || {
        pipes.refresh_clocks(|| (1, LONG));
        next(&mut frames)
    };
    assert_eq!(refresh(), None);
    tokio::time::advance(OLD_READING).await;
    assert_eq!(refresh().unwrap(), ["0"]);
    assert_eq!(refresh(), None);
    answer(pipes.large.as_ref().unwrap(), 0);
    assert_eq!(refresh(), None);
}

#[test]
fn questions_share_frames_and_answers_come_in_any_order() {
    let (pipe, mut frames) = pipe();
    let (first, second) = (pipe.ask((1, LONG)), pipe.ask((1, LONG)));
    assert_eq!(next(&mut frames).unwrap(), ["0", "1"]);
    answer(&pipe, 1);
    assert_eq!(second.now_or_never(), Some(Ok(1)));
    answer(&pipe, 0);
    assert_eq!(first.now_or_never(), Some(Ok(0)));
    assert_eq!(next(&mut frames), None);
}

#[test]
fn each_tagged_question_has_one_outcome() {
    let ((pipe, mut frames), (report, reported)) = (pipe(), std::sync::mpsc::channel());
    let report = Box::new(move |outcomes| report.send(outcomes).unwrap());
    pipe.0.change(|state| state.report = Some((report, Box::new(drop))));
    let (shared, mut pipes) = (pipe.0.clone(), PipePair { small: Some(pipe), large: None });
    let mut ask =
        |tags: Range<u64>, times| pipes.ask_all(tags.map(|tag| (tag, (1, times))), || unreachable!());
    assert!(ask(0..2, LONG).is_empty() && ask(2..3, (0, 0)).is_empty());
    assert_eq!(next(&mut frames).unwrap(), ["0", "1"]);
    assert!(ask(3..5, LONG).is_empty());
    shared.answered(prost_types::FieldMask { paths: vec!["1".into()] });
    shared.close();
    let (lost, unsent) = (Err(Unanswered::Lost), Err(Unanswered::NeverSent));
    assert_eq!(
        reported.iter().flatten().collect::<Vec<_>>(),
        [(2, unsent), (1, Ok(1)), (3, unsent), (4, unsent), (0, lost)]
    );
}

#[test]
fn a_frame_ends_at_its_size() {
    let (pipe, mut frames) = pipe();
    let asked: Vec<_> = (0..3).map(|_| pipe.ask((FRAME_BYTES / 2, LONG))).collect();
    assert_eq!(next(&mut frames).unwrap(), ["0", "1"]);
    assert_eq!(asked.iter().map(PendingAnswer::is_queued).collect::<Vec<_>>(), [false, false, true]);
    assert_eq!(next(&mut frames).unwrap(), ["2"]);
}

#[test]
fn behind_nginx_a_pipe_ends_before_the_limit_and_still_gets_its_answers() {
    let (pipe, mut frames) = Pipe::<Sizes>::new(None);
    let [sent, queued] = [1, NGINX_BYTES].map(|size| pipe.ask((size, LONG)));
    let mut headers = MetadataMap::new();
    headers.insert("server", "nginx/1.22.1".parse().unwrap());
    pipe.0.change(|state| state.accepted(headers));
    assert_eq!(next(&mut frames).unwrap(), ["0"]);
    assert!(frames.next().now_or_never().unwrap().is_none() && pipe.is_broken());
    answer(&pipe, 0);
    assert_eq!((sent.now_or_never(), queued.now_or_never()), (Some(Ok(0)), Some(Err(Unanswered::PipeFull))));
}

#[test]
fn questions_beyond_the_limit_of_the_queue_are_never_sent() {
    let (pipe, _frames) = pipe();
    let mut queued: Vec<_> = (0..QUEUE_BYTES >> 20).map(|_| pipe.ask((1 << 20, LONG))).collect();
    assert!(queued.iter_mut().all(|asked| asked.now_or_never().is_none()));
    assert_eq!(pipe.ask((1, LONG)).now_or_never(), Some(Err(Unanswered::QueueFull)));
    assert!(pipe.ask((0, LONG)).now_or_never().is_none());
}

#[test]
fn questions_without_a_waiting_caller_or_without_time_are_not_sent() {
    let (pipe, mut frames) = pipe();
    drop(pipe.ask((1, LONG)));
    let late = pipe.ask((1, (0, 0)));
    let _wanted = pipe.ask((1, LONG));
    assert_eq!(next(&mut frames).unwrap(), ["2"]);
    assert_eq!(late.now_or_never(), Some(Err(Unanswered::NeverSent)));
}

#[tokio::test(start_paused = true)]
async fn a_question_gets_the_rest_of_its_timeout_and_a_deadline_in_the_clock_of_the_other_end() {
    let (pipe, _frames) = pipe();
    tokio::time::advance(Duration::from_secs(5)).await;
    answer(&pipe, 0);
    let state = pipe.0.lock().take().unwrap();
    let (mut ask, clock, since) = ((1, (1_000, 0)), state.clock.unwrap(), state.opened.elapsed());
    assert!(State::<Sizes>::schedule(&mut ask, clock, since, since + Duration::from_millis(300)));
    assert_eq!(ask.1, (700, AGE_US + 999_000));
}

#[test]
fn a_caller_that_gives_up_cancels_its_question() {
    let (pipe, mut frames) = pipe();
    let (cancelled, answered) = (pipe.ask((1, LONG)), pipe.ask((1, LONG)));
    next(&mut frames).unwrap();
    drop(cancelled);
    assert_eq!(next(&mut frames).unwrap(), ["not 0"]);
    answer(&pipe, 0);
    answer(&pipe, 1);
    assert_eq!(answered.now_or_never(), Some(Ok(1)));
    assert_eq!(next(&mut frames), None);
}

#[test]
fn a_failed_pipe_sends_nothing_even_if_the_transport_asks_for_more() {
    let (pipe, mut frames) = pipe();
    let sent = pipe.ask((1, LONG));
    next(&mut frames).unwrap();
    let queued = pipe.ask((1, LONG));
    pipe.0.close();
    assert!(frames.next().now_or_never().unwrap().is_none());
    assert!(pipe.is_broken());
    assert_eq!(sent.now_or_never(), Some(Err(Unanswered::Lost)));
    assert_eq!(queued.now_or_never(), Some(Err(Unanswered::NeverSent)));
    assert_eq!(pipe.ask((1, LONG)).now_or_never(), Some(Err(Unanswered::NeverSent)));
}

#[test]
fn answers_still_arrive_after_the_request_stream_was_dropped() {
    let (pipe, mut frames) = pipe();
    let sent = pipe.ask((1, LONG));
    next(&mut frames).unwrap();
    let queued = pipe.ask((1, LONG));
    drop(frames);
    assert!(pipe.is_broken());
    assert_eq!(queued.now_or_never(), Some(Err(Unanswered::NeverSent)));
    answer(&pipe, 0);
    assert_eq!(sent.now_or_never(), Some(Ok(0)));
}

#[test]
fn a_dropped_pipe_sends_its_questions_and_ends() {
    let (pipe, mut frames) = pipe();
    let _asked = pipe.ask((1, LONG));
    drop(pipe);
    assert_eq!(next(&mut frames).unwrap(), ["0"]);
    assert!(frames.next().now_or_never().unwrap().is_none());
}

#[test]
fn a_pipe_ends_when_the_other_end_takes_no_more_questions() {
    let (pipe, mut frames) = pipe();
    let (sent, queued) = (pipe.ask((1, LONG)), pipe.ask((FRAME_BYTES, LONG)));
    answer(&pipe, NO_MORE);
    assert!(pipe.is_broken());
    assert_eq!(pipe.ask((1, LONG)).now_or_never(), Some(Err(Unanswered::NeverSent)));
    assert_eq!(next(&mut frames).unwrap(), ["0", "1"]);
    assert!(frames.next().now_or_never().unwrap().is_none());
    answer(&pipe, 0);
    answer(&pipe, 1);
    assert_eq!((sent.now_or_never(), queued.now_or_never()), (Some(Ok(0)), Some(Ok(1))));
}

#[tokio::test]
async fn a_waiting_request_stream_ends_when_its_pipe_fails() {
    let (pipe, mut frames) = pipe();
    let mut next = tokio::spawn(async move { frames.next().await });
    assert!(futures_util::poll!(&mut next).is_pending());
    tokio::task::yield_now().await;
    pipe.0.close();
    let ended = tokio::time::timeout(Duration::from_secs(10), next).await;
    assert!(ended.unwrap().unwrap().is_none());
}
