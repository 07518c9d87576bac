//! A request's body. It streams to the backend, and its start is kept so that another attempt can repeat it.

use std::cell::RefCell;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use bytes::Bytes;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use tokio::time::Instant;

use super::http2::Received;
use super::response::Refusal;

/// The largest body that can be sent again.
const MAX_KEPT: usize = 64 << 10;

/// A request without a body has no state.
#[derive(Clone)]
pub(super) struct Upload(Option<Rc<RefCell<State>>>);

/// A body as the server of its protocol delivers it.
pub(super) enum Source {
    Http1(Incoming),
    Http2(Received),
}

impl Source {
    fn is_end_stream(&self) -> bool {
        match self {
            Self::Http1(body) => body.is_end_stream(),
            Self::Http2(body) => body.is_end_stream(),
        }
    }

    fn length(&self) -> Option<u64> {
        match self {
            Self::Http1(body) => body.size_hint().exact(),
            Self::Http2(body) => body.length,
        }
    }

    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Refusal>>> {
        match self {
            Self::Http1(body) => Pin::new(body).poll_frame(cx).map_err(|_| Refusal::BAD_BODY),
            Self::Http2(body) => body.poll_frame(cx),
        }
    }
}

struct State {
    body: Source,
    length: Option<u64>,
    /// The bytes that the route still allows.
    allowance: u64,
    /// Everything that was read, unless that is too much or no longer needed.
    kept: Option<Vec<u8>>,
    is_read: bool,
    failure: Option<Refusal>,
    attempt: u32,
    /// The last time that data moved, or that the wait for the client began.
    moved: Instant,
    is_waiting: bool,
}

impl Upload {
    pub const NONE: Self = Self(None);

    pub fn new(body: Source) -> Self {
        Self((!body.is_end_stream()).then(|| {
            Rc::new(RefCell::new(State {
                length: body.length(),
                body,
                allowance: u64::MAX,
                kept: Some(Vec::new()),
                is_read: false,
                failure: None,
                attempt: 0,
                moved: Instant::now(),
                is_waiting: false,
            }))
        }))
    }

    fn with<T>(&self, empty: T, action: impl FnOnce(&mut State) -> T) -> T {
        self.0.as_ref().map_or(empty, |state| action(&mut state.borrow_mut()))
    }

    pub fn length(&self) -> Option<u64> {
        self.with(Some(0), |state| state.length)
    }

    pub fn limit(&self, limit: Option<u64>) -> Result<(), Refusal> {
        self.with(Ok(()), |state| {
            state.allowance = limit.unwrap_or(u64::MAX);
            if state.length.unwrap_or(0) > state.allowance { Err(Refusal::LARGE_BODY) } else { Ok(()) }
        })
    }

    pub fn is_read(&self) -> bool {
        self.with(true, |state| state.is_read)
    }

    /// Whether another attempt can send the body now.
    pub fn is_repeatable(&self) -> bool {
        self.with(true, |state| state.kept.is_some())
    }

    /// Whether that stays true to the body's end.
    pub fn is_small(&self) -> bool {
        self.length().is_some_and(|length| length <= MAX_KEPT as u64)
    }

    /// Frees the kept bytes.
    pub fn commit(&self) {
        self.with((), |state| state.kept = None);
    }

    /// The client's fault that has ended the body.
    pub fn failure(&self) -> Option<Refusal> {
        self.with(None, |state| state.failure)
    }

    /// The last time that the body moved, but not before `start`, and whether it waits for the client.
    pub fn progress(&self, start: Instant) -> (Instant, bool) {
        self.with((start, false), |state| (state.moved.max(start), state.is_waiting))
    }

    /// The body from its start. The readers of earlier attempts fail from now on.
    pub fn reader(&self) -> Reader {
        let (attempt, repeated) = self.with(Default::default(), |state| {
            state.attempt += 1;
            state.is_waiting = false;
            (state.attempt, Bytes::from(state.kept.clone().unwrap_or_default()))
        });
        Reader { upload: self.clone(), attempt, repeated }
    }
}

/// The body of one attempt.
pub(super) struct Reader {
    upload: Upload,
    attempt: u32,
    repeated: Bytes,
}

impl State {
    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Refusal>>> {
        let polled = self.body.poll_frame(cx);
        if polled.is_ready() || !self.is_waiting {
            self.moved = Instant::now();
        }
        self.is_waiting = polled.is_pending();
        let frame = std::task::ready!(polled).map(|frame| self.accept(frame?));
        match &frame {
            Some(Ok(frame)) => self.is_read = frame.is_trailers() || self.body.is_end_stream(),
            Some(Err(refusal)) => self.failure = Some(*refusal),
            None => self.is_read = true,
        }
        Poll::Ready(frame)
    }

    fn accept(&mut self, frame: Frame<Bytes>) -> Result<Frame<Bytes>, Refusal> {
        let length = frame.data_ref().map_or(0, Bytes::len);
        self.allowance = self.allowance.checked_sub(length as u64).ok_or(Refusal::LARGE_BODY)?;
        match (frame.data_ref(), &mut self.kept) {
            (Some(data), Some(kept)) if kept.len() + length <= MAX_KEPT => kept.extend_from_slice(data),
            _ => self.kept = None,
        }
        Ok(frame)
    }
}

impl Body for Reader {
    type Data = Bytes;
    type Error = Refusal;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Refusal>>> {
        if !self.repeated.is_empty() {
            return Poll::Ready(Some(Ok(Frame::data(std::mem::take(&mut self.repeated)))));
        }
        self.upload.with(Poll::Ready(None), |state| match state {
            state if state.attempt != self.attempt => Poll::Ready(Some(Err(Refusal::NO_RESPONSE))),
            state if state.is_read => Poll::Ready(None),
            state => state.poll_frame(cx),
        })
    }

    fn is_end_stream(&self) -> bool {
        self.repeated.is_empty() && self.upload.with(true, |state| state.is_read && state.attempt == self.attempt)
    }

    fn size_hint(&self) -> SizeHint {
        self.upload.length().map_or_else(SizeHint::default, SizeHint::with_exact)
    }
}
