//! Requests after which the next ones must not be executed, although each is a good one by itself.

use bytes::Bytes;

use crate::call::Call;
use crate::parser::ProtocolError;
use crate::reply::Reply;
use crate::table::parse;

const IN_TRANSACTION: &str =
    "not executed: the command was sent inside a transaction, and MULTI is not supported";

/// Looks at the requests of one connection, in their order.
#[derive(Debug, Default)]
pub struct Guard {
    is_in_transaction: bool,
}

impl Guard {
    /// As [`parse`]. `is_followed` says that the client has sent more without waiting for the reply.
    ///
    /// # Errors
    /// [`ProtocolError::Http`]: any web page can have a browser send commands as the body of a request.
    pub fn parse(
        &mut self,
        request: &[Bytes],
        is_followed: bool,
        now_ms: u64,
    ) -> Result<Result<Call, Reply>, ProtocolError> {
        let is =
            |name: &str| request.first().is_some_and(|it| it.eq_ignore_ascii_case(name.as_bytes()));
        if is("post") || is("host:") {
            return Err(ProtocolError::Http);
        }
        if is("multi") {
            // Its client will report that all of it failed. One that waits for the refusal sends no EXEC.
            self.is_in_transaction = is_followed;
        } else if self.is_in_transaction {
            if !["exec", "discard", "reset", "quit"].into_iter().any(is) {
                return Ok(Err(Reply::error(IN_TRANSACTION)));
            }
            self.is_in_transaction = false;
        }
        Ok(parse(request, now_ms))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Which of some requests that are sent together are executed.
    fn executed(guard: &mut Guard, lines: &[&'static str]) -> Result<Vec<bool>, ProtocolError> {
        let one = |(place, line): (usize, &&'static str)| {
            let words: Vec<Bytes> = line.split(' ').map(Bytes::from).collect();
            Ok(guard.parse(&words, place + 1 < lines.len(), 0)?.is_ok())
        };
        lines.iter().enumerate().map(one).collect()
    }

    #[test]
    fn nothing_of_a_transaction_is_executed() {
        let guard = &mut Guard::default();
        assert_eq!(executed(guard, &["MULTI", "INCR a"]), Ok(vec![false, false]));
        assert_eq!(executed(guard, &["INCR b", "EXEC", "INCR c"]), Ok(vec![false, false, true]));
        assert_eq!(executed(guard, &["multi"]), Ok(vec![false]));
        assert_eq!(executed(guard, &["INCR d"]), Ok(vec![true]));
    }

    #[test]
    fn the_body_of_an_http_request_is_never_reached() {
        for head in [&["POST / HTTP/1.1"][..], &["PUT / HTTP/1.1", "Host: localhost"]] {
            assert_eq!(executed(&mut Guard::default(), head), Err(ProtocolError::Http));
        }
    }
}
