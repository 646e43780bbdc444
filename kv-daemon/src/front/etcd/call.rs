//! One call of an etcd API method: receives its requests and sends its responses, over gRPC or as
//! JSON. Each message counts towards the memory limit of the connection until it is sent.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use futures_util::TryFutureExt;
use futures_util::future::BoxFuture;
use kv_api::json::top::ClientLoad;
use kv_proto::encoding::{Encoding, Message};
use kv_proto::lengths::frame_with_lengths;
use kv_proto::status::{Code, Status};
use tokio::time::timeout;

use super::context::Context;
use super::errors::{canceled, executed, status_of_loading};
use super::meter::Meter;
use super::retries;
use crate::connection::allowance::Reservation;
use crate::connection::body::with_reservation;
use crate::front::large_values::{LargeValues, PIECE_BYTES, Pieces};
use crate::front::shared::SMALL_VALUE_BYTES_MAX;
use crate::node::watches::MEMORY_RETRY_INTERVAL;

/// A message above this size is encoded or decoded on another thread. This applies to
/// responses in JSON, and to the request of a unary call (a call with one request and one response).
pub const SHORT_MESSAGE_BYTES_MAX: usize = 16 << 10;
/// The same for a response in protobuf, which takes little more than a copy of its bytes.
const SHORT_GRPC_RESPONSE_BYTES_MAX: usize = 256 << 10;
/// Up to this size, the response of a unary call needs no memory reservation. So even if memory is
/// short, a client still gets the short response which says that its write was applied.
const UNRESERVED_RESPONSE_BYTES_MAX: usize = 2 << 10;
/// The memory overhead of a message in the queues of its connection, in addition to its bytes.
const QUEUE_OVERHEAD_BYTES: usize = 512;

/// Carries the encoded messages of one call.
pub trait Transport: Send {
    /// The next request; `None` after the last one. Nothing is lost if the future is dropped.
    fn receive(&mut self) -> BoxFuture<'_, Result<Option<Bytes>, Status>>;
    /// Sends a response, or a part of one. Waits if the client has not read the earlier responses yet.
    fn send(&mut self, response: Bytes) -> BoxFuture<'_, Result<(), Status>>;
    /// Waits until the client has canceled the call.
    fn canceled(&mut self) -> BoxFuture<'_, ()>;
    /// Frees the memory for the request of a call that has only one.
    fn release_request(&mut self) {}
    /// Gives up a call that may be repeated, so that the client tries again.
    fn break_off(&mut self) {}
}

/// The encoded response of a call that has only one.
pub enum OnlyResponse {
    Whole(Bytes),
    InPieces(Pieces, Arc<Reservation>),
}

/// A call in progress, as its handler sees it.
pub struct Call<'a> {
    pub context: Arc<Context>,
    pub transport: &'a mut dyn Transport,
    pub meter: &'a mut Meter,
}

impl<'a> Call<'a> {
    /// Runs the handler of the method.
    pub async fn serve(context: Arc<Context>, transport: &mut dyn Transport) -> Result<(), Status> {
        let (handler, mut meter) = (context.method.handler, Meter::new(Arc::clone(&context)));
        let result = handler(Call { context, transport, meter: &mut meter }).await;
        let result = result.map_err(|it| retries::for_running_call(&meter.context, it));
        meter.code = result.as_ref().map_or_else(|status| status.code, |()| Code::Ok);
        result
    }

    /// Serves a method that has one request and one response.
    pub fn serve_unary<Q, R, F>(
        self,
        handler: fn(Arc<Context>, Q) -> F,
    ) -> BoxFuture<'a, Result<(), Status>>
    where
        Q: Message,
        R: Message,
        F: Future<Output = Result<R, Status>> + Send + 'static,
    {
        self.serve_with_values(move |context, request| {
            handler(context, request).map_ok(|response| (response, LargeValues::default()))
        })
    }

    /// Like [`serve_unary`](Call::serve_unary), for a response that may have large values.
    pub fn serve_with_values<Q, R, F>(
        mut self,
        handler: impl FnOnce(Arc<Context>, Q) -> F + Send + 'static,
    ) -> BoxFuture<'a, Result<(), Status>>
    where
        Q: Message,
        R: Message,
        F: Future<Output = Result<(R, LargeValues), Status>> + Send + 'static,
    {
        Box::pin(async move {
            let (request, bytes) = self.only_request_and_size().await?;
            let responding = handler(Arc::clone(&self.context), request);
            // This takes no permit for slow calls, because the handler may need one itself.
            let response = match bytes <= SMALL_VALUE_BYTES_MAX {
                true => responding.await?,
                false => self.context.shared.run_in_background(responding).await?,
            };
            self.respond_with_values(response).await
        })
    }

    /// The request of a call that has only one.
    pub async fn only_request<Q: Message>(&mut self) -> Result<Q, Status> {
        Ok(self.only_request_and_size().await?.0)
    }

    async fn only_request_and_size<Q: Message>(&mut self) -> Result<(Q, usize), Status> {
        let (request, context) = (self.transport.receive().await?, &self.context);
        let request = request.ok_or_else(|| Status::invalid("the call has no request"))?;
        let bytes = request.len();
        self.meter.count_request(bytes);
        context.check_token_and_availability()?;
        let (encoding, is_long) = (context.encoding, SHORT_MESSAGE_BYTES_MAX < bytes);
        let request =
            context.run_in_background_if(is_long, async move { encoding.decode(request) });
        // The parser's message could quote a password.
        let hide = |status| match context.method.has_password() {
            true => Status::invalid("the request is malformed; `name` and `password` are strings"),
            false => status,
        };
        let request: Q = request.await.map_err(hide)?;
        self.meter.note_keys(&request, bytes);
        Ok((request, bytes))
    }

    /// Sends the response of a call that has only one.
    pub async fn respond(&mut self, response: impl Message) -> Result<(), Status> {
        self.respond_with_values((response, LargeValues::default())).await
    }

    pub async fn respond_with_values(
        &mut self,
        (response, large_values): (impl Message, LargeValues),
    ) -> Result<(), Status> {
        let response = encode_only_response(&self.context, response, large_values).await?;
        self.send_only_response(response).await
    }

    pub async fn send_only_response(&mut self, response: OnlyResponse) -> Result<(), Status> {
        match response {
            OnlyResponse::Whole(bytes) => self.send_bytes(bytes).await,
            OnlyResponse::InPieces(pieces, memory) => {
                let result = Box::pin(self.send_pieces(pieces, &memory)).await;
                result.inspect_err(|status| self.give_up_response(status))
            }
        }
    }

    /// Sends a response, or a part of one, whose memory is reserved.
    pub async fn send_pieces(
        &mut self,
        mut pieces: Pieces,
        memory: &Arc<Reservation>,
    ) -> Result<(), Status> {
        let may_write = self.context.method.may_write();
        while let Some(piece) =
            pieces.next().await.map_err(|it| status_of_loading(it, may_write))?
        {
            self.send_bytes(with_reservation(piece, Arc::clone(memory))).await?;
        }
        Ok(())
    }

    /// Sends an encoded response, or a part of one.
    pub fn send_bytes(&mut self, bytes: Bytes) -> BoxFuture<'_, Result<(), Status>> {
        self.meter.count(ClientLoad { bytes_out: bytes.len() as u64, ..ClientLoad::default() });
        self.transport.send(bytes)
    }

    /// Called if a response fails after a part of it was sent. Only a read may be tried again.
    pub fn give_up_response(&mut self, status: &Status) {
        if matches!(status.code, Code::Unavailable | Code::ResourceExhausted)
            && !self.context.method.may_write()
        {
            self.transport.break_off();
        }
    }

    /// The next request of a stream. Nothing is lost if the future is dropped.
    pub async fn receive<Q: Message>(&mut self) -> Result<Option<Q>, Status> {
        let request = self.transport.receive().await?;
        request.iter().for_each(|it| self.meter.count_request(it.len()));
        self.context.check_token_and_availability()?;
        request.map(|it| self.context.encoding.decode(it)).transpose()
    }

    /// Sends a response of a stream, as soon as there is memory for it.
    pub async fn send(&mut self, response: impl Message) -> Result<(), Status> {
        let bytes = memory_bytes_of(self.context.encoding, &response);
        let reservation = self.wait_for_memory(bytes, Instant::now()).await?;
        self.send_reserved(response, Arc::new(reservation.ok_or(Status::TOO_MANY_REQUESTS)?)).await
    }

    /// Reserves memory. `None` if there is still none a `write_timeout` after `since`. The caller must
    /// hold no permit and no memory for responses, because the calls that it waits for may need them.
    pub async fn wait_for_memory(
        &mut self,
        bytes: usize,
        since: Instant,
    ) -> Result<Option<Reservation>, Status> {
        self.transport.release_request();
        while since.elapsed() < self.context.shared.limits.write_timeout {
            if let Some(reservation) = self.context.allowance.reserve(bytes) {
                return Ok(Some(reservation));
            }
            if timeout(MEMORY_RETRY_INTERVAL, self.transport.canceled()).await.is_ok() {
                return Err(canceled());
            }
        }
        Ok(None)
    }

    /// Sends a response whose memory is already reserved by `reservation`.
    pub async fn send_reserved(
        &mut self,
        response: impl Message,
        reservation: Arc<Reservation>,
    ) -> Result<(), Status> {
        let bytes = encode(&self.context, response, reservation).await;
        self.send_bytes(bytes).await
    }
}

/// Reserves memory for the response of a unary call, and encodes it.
pub async fn encode_only_response(
    context: &Context,
    response: impl Message,
    large_values: LargeValues,
) -> Result<OnlyResponse, Status> {
    let bytes = memory_bytes_of(context.encoding, &response);
    let reserve = |bytes: usize| {
        let may_exceed = || {
            context.method.may_write() && context.shared.response_budget.has_plenty(bytes as u64)
        };
        let memory = context.allowance.reserve(bytes);
        memory
            .or_else(|| may_exceed().then(|| context.allowance.empty_reservation()))
            .ok_or_else(|| no_memory_for_response(context.method.may_write()))
    };
    if large_values.is_empty() {
        let memory = (UNRESERVED_RESPONSE_BYTES_MAX < bytes).then(|| reserve(bytes)).transpose()?;
        return Ok(OnlyResponse::Whole(encode(context, response, memory).await));
    }
    // The limit on connections bounds the pieces of JSON, but not those of gRPC's many streams.
    let is_grpc = context.encoding == Encoding::Grpc;
    let memory = Arc::new(reserve(bytes + if is_grpc { 3 * PIECE_BYTES } else { 0 })?);
    let mut encoded = encode(context, response, ()).await;
    if is_grpc {
        encoded = frame_with_lengths(&encoded, &large_values.lengths_in(&encoded)).into();
    }
    Ok(OnlyResponse::InPieces(large_values.insert_into(encoded), memory))
}

/// About how much memory a message takes until it is sent. JSON counts as twice the protobuf size.
fn memory_bytes_of(encoding: Encoding, message: &impl Message) -> usize {
    QUEUE_OVERHEAD_BYTES + message.encoded_len() * if encoding == Encoding::Grpc { 1 } else { 2 }
}

/// Encodes a response. `reservation` is held until the returned bytes are dropped.
async fn encode(
    context: &Context,
    message: impl Message,
    reservation: impl Send + 'static,
) -> Bytes {
    let encoding = context.encoding;
    let short_bytes_max = match encoding {
        Encoding::Grpc => SHORT_GRPC_RESPONSE_BYTES_MAX,
        Encoding::Json | Encoding::JsonStream => SHORT_MESSAGE_BYTES_MAX,
    };
    let is_long = short_bytes_max < message.encoded_len();
    let encode_task = async move { encoding.encode(&message) };
    // A connection may run only a few background tasks at a time (`slow_call_permits`). Encoding
    // bypasses that limit, because waiting would only hold memory for longer: the encoded bytes
    // take less memory than `message`.
    let bytes = if is_long {
        context.shared.run_on_list_thread(encode_task).await
    } else {
        encode_task.await
    };
    with_reservation(bytes.into(), reservation)
}

/// The error for a response that does not fit in memory. Clients repeat a `Range` after it, but no stream
/// and no write.
pub fn no_memory_for_response(may_write: bool) -> Status {
    let why = "too many large responses are still unread; request less data at a time";
    match may_write {
        true => executed(why),
        false => Status::new(Code::Unavailable, format!("the request was executed, but {why}")),
    }
}
