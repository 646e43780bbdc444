//! Whether a new node without tokens may serve clients. It would be a way around the tokens of its
//! cluster, so it first asks the voters.

use serde::{Deserialize, Serialize};

/// Whether a node lets clients in, apart from its own tokens.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TokenGate {
    /// The node has tokens, or may do without.
    #[default]
    Open,
    /// The node is new, and too few voters have answered.
    Asking,
    /// The voters require tokens.
    Closed,
}

impl TokenGate {
    /// The gate after a round of questions. `voters` has for each one, also for this node, whether it
    /// requires tokens and its gate; `None` if it has not answered.
    pub fn after(self, voters: &[Option<(bool, TokenGate)>]) -> TokenGate {
        let answers = || voters.iter().flatten();
        if self == TokenGate::Open || answers().any(|it| *it == (false, TokenGate::Open)) {
            TokenGate::Open
        } else if answers().any(|(has_tokens, gate)| *has_tokens || *gate == TokenGate::Closed) {
            TokenGate::Closed
        } else if self == TokenGate::Asking && voters.len() < 2 * answers().count() {
            // The founders of a cluster without tokens are all new.
            TokenGate::Open
        } else {
            self
        }
    }
}

#[cfg(test)]
mod tests {
    use super::TokenGate::{Asking, Closed, Open};

    #[test]
    fn a_gate_opens_only_beside_an_open_voter_or_among_founders_without_tokens() {
        let [tokens, open, asking, closed] =
            [(true, Open), (false, Open), (false, Asking), (false, Closed)].map(Some);
        for (before, voters, after) in [
            (Asking, &[][..], Asking),
            (Asking, &[asking, None, None], Asking),
            (Asking, &[asking, asking, None], Open),
            (Asking, &[asking, asking, tokens], Closed),
            (Asking, &[tokens, None, None], Closed),
            (Asking, &[closed], Closed),
            (Asking, &[tokens, tokens, open], Open),
            (Closed, &[asking, asking, None], Closed),
            (Closed, &[closed, tokens, open], Open),
            (Open, &[tokens, tokens, tokens], Open),
        ] {
            assert_eq!(before.after(voters), after, "{before:?} with {voters:?}");
        }
    }
}
