//! Sends packets between machines, and hands them to their receivers.

use std::time::Duration;

use raft_core::types::Time;

use crate::app::App;
use crate::observers::trace::{Loss, TraceEvent};
use crate::plan::Machine;
use crate::rng::Rng;
use crate::world::World;
use crate::world::network::Route;
use crate::world::packet::{HelloPurpose, Packet};
use crate::world::queue::Event;

/// How many buffers of delivered frames are kept, to be used again.
const SPARE_FRAMES_MAX: usize = 32;

impl<A: App> World<A> {
    /// Sends a packet. `after` is the delay until it arrives.
    pub(super) fn send_packet(&mut self, after: Duration, packet: Packet<A>) {
        let number = self.free_packets.pop().unwrap_or_else(|| {
            self.packets.push(None);
            (self.packets.len() - 1) as u32
        });
        self.packets[number as usize] = Some(packet);
        self.schedule(after, Event::PacketArrived(number));
    }

    /// Sends a packet on a reliable connection. Returns false if the connection breaks instead.
    pub(super) fn send_reliably(&mut self, from: Machine, to: Machine, packet: Packet<A>) -> bool {
        match self.network.route(self.now, from, to, 0) {
            Route::Lost(_) => false,
            Route::Arrives { after, .. } => {
                self.send_packet(after, packet);
                true
            }
        }
    }

    /// Drops all frames (encoded Raft messages) in flight to or from this machine.
    pub(super) fn drop_frames(&mut self, machine: Machine) {
        self.drop_frames_if(|_, from, to| [from, to].contains(&machine));
    }

    /// Drops each frame in flight from this machine with probability one half.
    pub(super) fn drop_some_frames_of(&mut self, machine: Machine) {
        self.drop_frames_if(|rng, from, _| from == machine && rng.coin());
    }

    fn drop_frames_if(&mut self, is_lost: impl Fn(&mut Rng, Machine, Machine) -> bool) {
        for number in 0..self.packets.len() {
            if let Some(Packet::Frame { copy, from, to, .. }) = self.packets[number]
                && is_lost(&mut self.rng, from, to)
            {
                // The packet's arrival event stays in the queue and frees this place in `packets`
                // when it fires.
                self.packets[number] = None;
                self.emit(TraceEvent::Lost { copy: Some(copy), from, to, why: Loss::Reset });
            }
        }
    }

    pub(in crate::world) fn deliver_packet(&mut self, number: u32) {
        // A paused process reads its sockets later.
        let to = self.packets[number as usize].as_ref().and_then(Packet::receiver);
        let until = to.map_or(Time(0), |to| self.hosts[to].paused_until);
        if self.now < until {
            return self.queue.push(until, Event::PacketArrived(number));
        }
        let packet = self.packets[number as usize].take();
        self.free_packets.push(number);
        let Some(packet) = packet else { return };
        match packet {
            Packet::Frame { copy, from, to, sent, mut frame } => {
                let capacity = frame.capacity();
                self.on_frame((copy, sent), from, to, &mut frame);
                frame.clear();
                // Decoding has consumed the front of the buffer. Use that part again, because it is
                // still in the processor's cache.
                if self.spare_frames.len() < SPARE_FRAMES_MAX && frame.try_reclaim(capacity) {
                    self.spare_frames.push(frame);
                }
            }
            Packet::HelloRequest { from, to, incarnation, purpose } => {
                let answer = Box::new(self.answer_hello(to));
                let reply = Packet::HelloReply { to: from, incarnation, purpose, answer };
                self.send_reliably(to, from, reply);
            }
            Packet::HelloReply { to, incarnation, purpose, answer } => match (purpose, *answer) {
                _ if self.hosts[to].incarnation != incarnation => {}
                (HelloPurpose::Bootstrap { request_id }, answer) => {
                    self.on_hello_reply(to, request_id, answer);
                }
                (HelloPurpose::Admission { votes }, Ok(hello)) => {
                    self.admit_node(to, &hello, votes);
                }
                (HelloPurpose::Admission { .. }, Err(_)) => {}
            },
            Packet::AdmissionRequest { from, to, incarnation, votes, hops } => {
                self.on_admission_request(to, from, incarnation, votes, hops);
            }
            Packet::NotAdmitted { to, incarnation } => self.on_not_admitted(to, incarnation),
            Packet::Request { client, op, to, request, timeout } => {
                self.on_request(client, op, to, *request, timeout);
            }
            Packet::Response { client, op, response } => {
                self.on_response(client, op, *response);
            }
            Packet::Forward { call, from, to, node, request, hops, timeout } => {
                self.on_forward(call, from, to, node, *request, (hops, timeout));
            }
            Packet::ForwardResponse { call, response } => self.on_forward_response(call, *response),
            Packet::PeerDown { to, down_machine, node } => {
                self.on_peer_down(to, down_machine, node)
            }
        }
    }
}
