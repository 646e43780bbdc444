//! Sends packets between machines, and hands them to their receivers.

use std::time::Duration;

use raft_core::types::Time;

use crate::app::App;
use crate::observers::trace::{LossReason, TraceEvent};
use crate::plan::Machine;
use crate::rng::Rng;
use crate::world::World;
use crate::world::network::Delivery;
use crate::world::packet::Packet;
use crate::world::queue::Event;

/// How many buffers of delivered frames (encoded Raft messages) are kept for reuse.
const SPARE_FRAMES_MAX: usize = 32;

impl<A: App> World<A> {
    /// Sends a packet that arrives after `delay`.
    pub(super) fn send_packet(&mut self, delay: Duration, packet: Packet<A>) {
        let packet_index = self.free_packet_indexes.pop().unwrap_or_else(|| {
            self.packets.push(None);
            (self.packets.len() - 1) as u32
        });
        self.packets[packet_index as usize] = Some(packet);
        self.schedule(delay, Event::PacketArrived(packet_index));
    }

    /// Sends a packet on a reliable connection. Returns false if the connection breaks instead.
    pub(super) fn send_reliably(&mut self, from: Machine, to: Machine, packet: Packet<A>) -> bool {
        match self.network.route(self.now, from, to, 0) {
            Delivery::Lost(_) => false,
            Delivery::Arrives { delay, .. } => {
                self.send_packet(delay, packet);
                true
            }
        }
    }

    /// Drops all frames in flight to or from this machine.
    pub(super) fn drop_frames_in_flight(&mut self, machine: Machine) {
        self.drop_frames_if(|_, from, to| [from, to].contains(&machine));
    }

    /// Drops each frame in flight from this machine with probability one half.
    pub(super) fn drop_some_frames_from(&mut self, machine: Machine) {
        self.drop_frames_if(|rng, from, _| from == machine && rng.coin());
    }

    pub(super) fn drop_frames_if(&mut self, is_lost: impl Fn(&mut Rng, Machine, Machine) -> bool) {
        for packet_index in 0..self.packets.len() {
            if let Some(Packet::Frame { copy_id, from, to, .. }) = self.packets[packet_index]
                && is_lost(&mut self.rng, from, to)
            {
                // Do not add the index to `free_packet_indexes` yet. The packet's arrival event is
                // still in the queue, and frees the index when it fires.
                self.packets[packet_index] = None;
                self.emit(TraceEvent::Lost {
                    copy: Some(copy_id),
                    from,
                    to,
                    why: LossReason::ConnectionReset,
                });
            }
        }
    }

    pub(in crate::world) fn deliver_packet(&mut self, packet_index: u32) {
        // A paused process does not read its sockets, so postpone the packet until the pause ends.
        let to = self.packets[packet_index as usize].as_ref().and_then(Packet::receiver);
        let paused_until = to.map_or(Time(0), |to| self.hosts[to].paused_until);
        if self.now < paused_until {
            return self.queue.push(paused_until, Event::PacketArrived(packet_index));
        }
        let packet = self.packets[packet_index as usize].take();
        self.free_packet_indexes.push(packet_index);
        let Some(packet) = packet else { return };
        match packet {
            Packet::Frame { copy_id, from, to, sent_at, mut frame } => {
                let capacity = frame.capacity();
                self.on_frame((copy_id, sent_at), from, to, &mut frame);
                frame.clear();
                // Keep the buffer for the next frame, because its memory is still in the
                // processor's cache. Decoding has consumed the front of the buffer, so
                // `try_reclaim` must first restore the full capacity.
                if self.spare_frame_buffers.len() < SPARE_FRAMES_MAX && frame.try_reclaim(capacity)
                {
                    self.spare_frame_buffers.push(frame);
                }
            }
            Packet::Cluster { to, packet } => self.on_cluster_packet(to, *packet),
            Packet::LevelRequest { to, question } => self.on_level_request(to, question),
            Packet::DiskReport { to, node, report } => self.on_disk_report(to, node, report),
            Packet::LevelReply { question, answer } => self.on_level_reply(question, answer),
            Packet::Request { client, op, to, request, timeout } => {
                self.on_request(client, op, to, *request, timeout);
            }
            Packet::Response { client, op, response } => {
                self.on_response(client, op, *response);
            }
            Packet::Forward { call, from, to, leader, request, hops, timeout } => {
                self.on_forward(call, from, to, leader, *request, (hops, timeout));
            }
            Packet::ForwardResponse { call, response } => self.on_forward_response(call, *response),
            Packet::Batch { to, batch } => self.on_batch(to, *batch),
            Packet::BatchResult { to, number, result } => self.on_batch_result(to, number, result),
            Packet::PeerDown { to, down_machine, node } => {
                self.on_peer_down(to, down_machine, node)
            }
        }
    }
}
