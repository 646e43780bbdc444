//! Whether a new node without a key may get data: only beside a voter that does not encrypt either.

/// What was found at the address of a voter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Voter {
    Encrypts,
    Plain,
    /// Nobody answers, or a node with another id does.
    Silent,
    /// The new node itself, which may be there in place of a voter that has lost its disk.
    NewNode,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Admit,
    Refuse,
    /// Too few voters have answered.
    Wait,
}

/// For a cluster that is about to form, which needs all its founders anyway.
pub fn for_founder(founders: &[Voter]) -> Verdict {
    if founders.contains(&Voter::Plain) {
        Verdict::Admit
    } else if founders.contains(&Voter::Silent) || !founders.contains(&Voter::Encrypts) {
        Verdict::Wait
    } else {
        Verdict::Refuse
    }
}

/// For a cluster that exists. A majority decides, because that can add the node while the rest is down.
/// `contact` is the member that has named the voters. It speaks for the cluster only if none of them does.
pub fn for_joiner(voters: &[Voter], contact: Voter) -> Verdict {
    let encrypting = voters.iter().filter(|it| **it == Voter::Encrypts).count();
    match for_founder(voters) {
        Verdict::Wait if voters.len() < 2 * encrypting => Verdict::Refuse,
        Verdict::Wait if encrypting == 0 && contact == Voter::Plain => Verdict::Admit,
        verdict => verdict,
    }
}

#[cfg(test)]
mod tests {
    use super::Verdict::{Admit, Refuse, Wait};
    use super::Voter::{Encrypts, NewNode, Plain, Silent};
    use super::{for_founder, for_joiner};

    #[test]
    fn a_node_without_a_key_gets_data_only_beside_a_voter_without_one() {
        for (voters, as_founder, as_joiner) in [
            (&[][..], Wait, Wait),
            (&[Encrypts], Refuse, Refuse),
            (&[Encrypts, Encrypts, Encrypts], Refuse, Refuse),
            (&[Encrypts, Encrypts, NewNode], Refuse, Refuse),
            (&[Encrypts, NewNode], Refuse, Refuse),
            (&[Encrypts, Encrypts, Silent], Wait, Refuse),
            (&[Encrypts, Encrypts, Silent, Silent], Wait, Wait),
            (&[Encrypts, Silent, NewNode], Wait, Wait),
            (&[Silent, Silent, Silent], Wait, Wait),
            (&[NewNode], Wait, Wait),
            (&[Encrypts, Encrypts, Plain], Admit, Admit),
            (&[Encrypts, Plain, NewNode], Admit, Admit),
            (&[Plain, Silent, Silent], Admit, Admit),
        ] {
            assert_eq!(for_founder(voters), as_founder, "{voters:?}");
            assert_eq!(for_joiner(voters, Encrypts), as_joiner, "{voters:?}");
        }
    }

    #[test]
    fn a_learner_without_a_key_counts_only_while_no_voter_answers() {
        for (voters, verdict) in [
            (&[Encrypts, Encrypts, Encrypts][..], Refuse),
            (&[Encrypts, Silent, Silent], Wait),
            (&[Silent, Silent, Silent], Admit),
            (&[NewNode], Admit),
        ] {
            assert_eq!(for_joiner(voters, Plain), verdict, "{voters:?}");
        }
    }
}
