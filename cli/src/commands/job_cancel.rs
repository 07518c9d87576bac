//! `rialto job cancel`: cancels a run or one of its tasks.
