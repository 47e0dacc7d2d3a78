//! A model of one Elastic IP. A move is a compare-and-swap: the caller must name the current association.

/// The binding of the Elastic IP to a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Association {
    id: u64,
    pub(crate) node: usize,
}

#[derive(Debug, Default)]
pub(crate) struct ElasticIp {
    association: Option<Association>,
}

impl ElasticIp {
    pub(crate) fn association(&self) -> Option<Association> {
        self.association
    }

    /// Moves the address to `node`, and returns the new association. Returns `None` if `expected` is out of date.
    pub(crate) fn move_to(
        &mut self,
        expected: Option<Association>,
        node: usize,
    ) -> Option<Association> {
        if self.association != expected {
            return None;
        }
        let id = expected.map_or(1, |previous| previous.id + 1);
        self.association = Some(Association { id, node });
        self.association
    }
}
