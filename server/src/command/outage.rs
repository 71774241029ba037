//! Tells whoever runs a command that waits when the cluster is gone, and when it is back.
//!
//! Invariant: the cluster is back once a leader has answered a question, for which a majority has to confirm that it leads. Neither a
//! connection, nor a refusal, nor the end of a session says that. Deliberately absent: what the command does meanwhile; it goes on waiting.

use std::convert::Infallible;
use std::time::{Duration, SystemTime};

use lockstep_client::core::Time;
use lockstep_client::{Client, Error, clock};
use tokio::time::{Instant, sleep, timeout};

use super::complain;

/// After so much silence the leader is asked whether it is there. A watch hears something every five seconds.
const SILENCE_MAX: Duration = Duration::from_secs(6);
/// How long the leader may take to answer before the user is told.
const ANSWER_MAX: Duration = Duration::from_secs(2);
/// The pause before it is asked again.
const AGAIN: Duration = Duration::from_millis(500);

/// Says on standard error that nothing was heard of the cluster for some seconds, and what the command is `doing` all the same; then
/// that it answers again. `heard` is when something was heard last, `name` any name in the cell that is waited for.
pub(super) async fn tell(client: &Client, name: &str, doing: &str, heard: impl Fn() -> Time) -> Infallible {
    let silence = || Duration::from_nanos(clock::now().0.saturating_sub(heard().0));
    let answers = async || {
        client.get(name).await.map(drop).map_err(|error| match error {
            Error::NoCluster { trouble, .. } => format!("the last attempt: {trouble}"),
            other => other.to_string(),
        })
    };
    tell_of(doing, silence, answers, complain).await
}

async fn tell_of(
    doing: &str,
    silence: impl Fn() -> Duration,
    answers: impl AsyncFn() -> Result<(), String>,
    say: impl Fn(&str),
) -> Infallible {
    let mut answered = Instant::now();
    loop {
        let silent = silence().min(answered.elapsed());
        if silent < SILENCE_MAX {
            sleep(SILENCE_MAX - silent).await;
            continue;
        }
        if timeout(ANSWER_MAX, answers()).await != Ok(Ok(())) {
            let since = SystemTime::now() - silence().min(answered.elapsed());
            let since = humantime::format_rfc3339_seconds(since);
            say(&format!("nothing was heard from the cluster since {since}; {doing}"));
            let mut is_explained = false;
            while let Err(why) = answers().await {
                if !std::mem::replace(&mut is_explained, true) {
                    say(&why);
                }
                sleep(AGAIN).await;
            }
            say(&format!("the cluster answers again; {doing}"));
        }
        answered = Instant::now();
    }
}

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};

    use super::*;

    /// What is said within two minutes when the cluster is gone from the 10th second to the 70th, and refuses from the 30th on.
    #[tokio::test(start_paused = true)]
    async fn an_outage_is_told_soon_and_is_over_with_an_answer_and_not_with_a_refusal() {
        let (began, said) = (Instant::now(), RefCell::new(Vec::new()));
        let at = || began.elapsed().as_secs();
        let heard = Cell::new(began);
        let silence = || {
            if !(10..70).contains(&at()) {
                heard.set(Instant::now());
            }
            heard.get().elapsed()
        };
        let answers = async || match at() {
            10..30 => std::future::pending().await,
            30..70 => Err("refused".to_owned()),
            _ => Ok(()),
        };
        // The question that gets no answer fails in the end.
        let answers =
            async || timeout(Duration::from_secs(10), answers()).await.unwrap_or(Err("silence".to_owned()));
        let say = |text: &str| {
            said.borrow_mut().push((at(), text.split(" since ").next().unwrap_or(text).to_owned()))
        };
        let _ = timeout(Duration::from_secs(120), tell_of("still waiting", silence, answers, say)).await;
        let said = said.into_inner();
        let [(gone_at, gone), (_, why), (back_at, back)] = &said[..] else { panic!("{said:?}") };
        assert_eq!(gone, "nothing was heard from the cluster");
        assert!((14..=20).contains(gone_at), "{said:?}");
        assert_eq!(why, "silence");
        assert_eq!(back, "the cluster answers again; still waiting");
        assert!((70..=71).contains(back_at), "{said:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn nothing_is_said_of_a_silence_while_the_leader_answers() {
        let began = Instant::now();
        let say = |text: &str| panic!("{text}");
        let _ = timeout(Duration::from_secs(60), tell_of("", || began.elapsed(), async || Ok(()), say)).await;
    }
}
