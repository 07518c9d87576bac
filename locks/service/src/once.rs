//! Claims that succeed only once: the first holder creates a key for the run, and later holders find it taken.
//!
//! The keys of ordered runs are deleted when much later runs are claimed. A floor key records how far the deletion
//! went, and every run at or below the floor counts as taken.

use rialto_locks::kv::{Compare, Delete, Op, OpResult, Put, Range, Relation, RequestError, Span, Target, Txn};

use crate::Group;

/// The outcome of a claim.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Claimed {
    /// The caller holds the run, from this call or an earlier one. The value is the key's creation revision.
    Mine(i64),
    /// Another holder has the run. The value names that holder, if it is still known.
    Taken(String),
}

impl Group {
    /// Claims `run` for `holder`. Keys of runs whose names sort below `floor` may be deleted.
    pub async fn claim_once(
        &self,
        name: &str,
        run: &str,
        floor: Option<&str>,
        holder: &str,
    ) -> Result<Claimed, RequestError> {
        let applied = self.write(Op::Txn(claiming(name, run, floor, holder))).await?;
        claimed(applied.answer, holder)
    }
}

fn claiming(name: &str, run: &str, floor: Option<&str>, holder: &str) -> Txn {
    let key = format!("{name}/run/{run}").into_bytes();
    let mark = format!("{name}/floor").into_bytes();
    let put = |key: &[u8], value: &str| {
        Op::Put(Put { key: key.to_vec(), value: value.as_bytes().to_vec(), ..Put::default() })
    };
    let is_new = |key: &[u8]| Compare { span: Span::one(key), relation: Relation::Equal, target: Target::Created(0) };
    let below = |value: &str| Compare {
        span: Span::one(mark.clone()),
        relation: Relation::Less,
        target: Target::Value(value.as_bytes().to_vec()),
    };
    let make = put(&key, holder);
    let make = match floor {
        None => make,
        Some(floor) => {
            let old =
                Span { key: format!("{name}/run/").into_bytes(), end: format!("{name}/run/{floor}").into_bytes() };
            let forget = Op::Delete(Delete { span: old, want_previous: false });
            let raise =
                Txn { compare: vec![below(floor)], success: vec![put(&mark, floor), forget], failure: Vec::new() };
            let after =
                Txn { compare: vec![below(run)], success: vec![make.clone(), Op::Txn(raise)], failure: Vec::new() };
            Op::Txn(Txn {
                compare: vec![is_new(&mark)],
                success: vec![make, put(&mark, floor)],
                failure: vec![Op::Txn(after)],
            })
        }
    };
    let get = Op::Range(Range::of(Span::one(key.clone())));
    Txn { compare: vec![is_new(&key)], success: vec![make, get.clone()], failure: vec![get] }
}

fn claimed(answer: OpResult, holder: &str) -> Result<Claimed, RequestError> {
    let OpResult::Txn { answers, .. } = answer else { return Err(RequestError::Unknown) };
    let Some(OpResult::Range(found)) = answers.last() else { return Err(RequestError::Unknown) };
    Ok(match found.keys.first() {
        Some(key) if key.value == holder.as_bytes() => Claimed::Mine(key.create_revision),
        Some(key) => Claimed::Taken(String::from_utf8_lossy(&key.value).into_owned()),
        None => Claimed::Taken("an unknown holder (the record has been deleted)".into()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use rialto_locks::Store;

    fn claim(store: &mut Store, run: &str, floor: Option<&str>, holder: &str) -> Claimed {
        let answer = store.apply(&Op::Txn(claiming("shop", run, floor, holder))).unwrap().answer;
        claimed(answer, holder).unwrap()
    }

    #[test]
    fn the_first_claim_wins_and_runs_below_the_floor_stay_taken() {
        let mut store = Store::default();
        let Claimed::Mine(first) = claim(&mut store, "0500", Some("0400"), "a") else { panic!("the run was free") };
        assert_eq!(claim(&mut store, "0500", Some("0400"), "a"), Claimed::Mine(first), "a repeated claim");
        assert_eq!(claim(&mut store, "0500", Some("0400"), "b"), Claimed::Taken("a".into()));
        // An earlier run above the floor, and an unordered run.
        assert!(matches!(claim(&mut store, "0450", Some("0350"), "b"), Claimed::Mine(_)));
        assert!(matches!(claim(&mut store, "r1234567", None, "b"), Claimed::Mine(_)));
        assert!(matches!(claim(&mut store, "0300", Some("0200"), "b"), Claimed::Taken(_)));
        // A much later run raises the floor. Older runs are deleted but stay taken.
        let Claimed::Mine(later) = claim(&mut store, "0900", Some("0800"), "b") else { panic!("the run was free") };
        assert!(later > first);
        assert_eq!(store.size().0, 3, "the floor, the run and the unordered run");
        assert!(matches!(claim(&mut store, "0500", Some("0400"), "c"), Claimed::Taken(_)));
        assert!(matches!(claim(&mut store, "0450", Some("0350"), "b"), Claimed::Taken(_)));
        assert_eq!(claim(&mut store, "r1234567", None, "c"), Claimed::Taken("b".into()));
    }
}
