//! Tells from the states of a TCP socket, sampled a few times a second, whether its connection is
//! stalled. How long a stall may last is for `consensus/delivery.rs` to say.
//!
//! A narrow link is no stall, because some bytes are acknowledged now and then. Neither is a full
//! receive window: the peer's kernel has got the bytes, and only its process is slow.

use crate::consensus::event::StallReport;

/// The sending side of a TCP connection at one moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SocketState {
    /// How many bytes the peer has acknowledged on this connection.
    pub acked_bytes: u64,
    /// Whether the socket has bytes that are not acknowledged, sent or not.
    pub has_unacked_bytes: bool,
    /// Whether the peer has said that it has no room for more.
    pub is_window_full: bool,
    /// How many bytes a packet of full size carries.
    pub packet_bytes: u64,
}

/// Watches the connections to one peer, one after the other.
#[derive(Debug, Default)]
pub struct StallDetector {
    /// The last sample of the current connection.
    previous: Option<SocketState>,
    /// During a stall: how many bytes were acknowledged since it began.
    acked_bytes_in_stall: Option<u64>,
}

impl StallDetector {
    /// Takes the next sample, and returns what the node has to be told.
    pub fn record(&mut self, state: SocketState) -> Option<StallReport> {
        let previous = self.previous.replace(state)?;
        let acked_bytes = state.acked_bytes.saturating_sub(previous.acked_bytes);
        if let Some(total) = &mut self.acked_bytes_in_stall {
            *total += acked_bytes;
            // Fewer bytes prove nothing: a handshake and pings pass a link that drops large packets.
            if state.packet_bytes <= *total || state.is_window_full {
                self.acked_bytes_in_stall = None;
                return Some(StallReport::Resumed);
            }
        }
        let awaits_ack = |it: SocketState| it.has_unacked_bytes && !it.is_window_full;
        (acked_bytes == 0 && awaits_ack(previous) && awaits_ack(state)).then(|| {
            self.acked_bytes_in_stall.get_or_insert(0);
            StallReport::Stalled
        })
    }

    /// The connection has ended. That does not end a stall.
    pub fn record_close(&mut self) -> Option<StallReport> {
        self.previous = None;
        self.acked_bytes_in_stall.map(|_| StallReport::Closed)
    }

    /// No new connection could be opened, which continues a stall: a TLS handshake has large packets too.
    pub fn record_failed_connect(&self) -> Option<StallReport> {
        self.acked_bytes_in_stall.map(|_| StallReport::Stalled)
    }
}

#[cfg(test)]
mod tests {
    use super::StallReport::{Closed, Resumed, Stalled};
    use super::*;

    fn waiting(acked_bytes: u64) -> SocketState {
        SocketState {
            acked_bytes,
            has_unacked_bytes: true,
            is_window_full: false,
            packet_bytes: 1400,
        }
    }

    fn reports(detector: &mut StallDetector, states: &[SocketState]) -> Vec<StallReport> {
        states.iter().filter_map(|it| detector.record(*it)).collect()
    }

    #[test]
    fn an_idle_connection_a_narrow_link_and_a_full_window_are_no_stall() {
        let idle = SocketState { has_unacked_bytes: false, ..waiting(0) };
        let full = SocketState { is_window_full: true, ..waiting(0) };
        for states in [
            [idle, idle, waiting(0)],
            [waiting(0), waiting(1), waiting(2)],
            [full, full, waiting(0)],
        ] {
            let mut detector = StallDetector::default();
            assert_eq!(reports(&mut detector, &states), [], "{states:?}");
            assert_eq!((detector.record_close(), detector.record_failed_connect()), (None, None));
        }
    }

    #[test]
    fn a_stall_is_reported_until_a_large_packet_arrives_or_the_window_is_full() {
        for end in [waiting(1400), SocketState { is_window_full: true, ..waiting(700) }] {
            let states = [waiting(0), waiting(0), waiting(700), waiting(700), end];
            assert_eq!(
                reports(&mut StallDetector::default(), &states),
                [Stalled, Stalled, Resumed]
            );
        }
    }

    #[test]
    fn a_stall_outlasts_the_handshake_and_the_pings_of_a_new_connection() {
        let mut detector = StallDetector::default();
        assert_eq!(reports(&mut detector, &[waiting(0), waiting(0)]), [Stalled]);
        assert_eq!(detector.record_close(), Some(Closed));
        assert_eq!(detector.record_failed_connect(), Some(Stalled));
        let states = [waiting(3000), waiting(3004), waiting(3004), waiting(4400)];
        assert_eq!(reports(&mut detector, &states), [Stalled, Resumed]);
    }
}
