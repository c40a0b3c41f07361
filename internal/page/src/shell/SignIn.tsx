// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import { address } from "../router";
import { isLoopback, openCommand } from "../state/openCommand";
import { type SignedOutReason, signedOutReason } from "../state/session";
import { lastSessionName, pendingSignIn, signIn } from "../state/signin";
import { Brand, Card, Command, Failure, Loading, PageHead } from "../ui";

const SCREENS: Record<SignedOutReason | "damaged_link", [title: string, answer: string]> = {
  no_link: ["Sign in with a link", "This page has no password. A one-time link signs in each browser tab."],
  damaged_link: ["This link is incomplete", "A part of it may have been lost when it was copied."],
  link_refused: ["This link was used or has expired", "A link works once, within two minutes."],
  expired: ["Your session has expired", "The cluster keeps running. A new link signs you in again."],
  revoked: ["Your session was revoked", "The coordinator no longer accepts this tab's token."],
  signing_out: ["Signing out", "This tab has forgotten its token, and waits for the coordinator to revoke it."],
  still_valid: [
    "Your session could not be revoked",
    "This tab has forgotten its token, but the coordinator did not confirm. A copy works until the session expires.",
  ],
  signed_out: ["You are signed out", "The cluster keeps running. A new link signs you in again."],
};

/** The screen of a tab without a session. */
export function SignIn() {
  return (
    <main class="shell-sign-in">
      <Brand />
      <Card class="stack">{pendingSignIn.value ? <Pending {...pendingSignIn.value} /> : <Instructions />}</Card>
    </main>
  );
}

function Pending({ code, error }: { code: string; error?: unknown }) {
  return (
    <>
      <PageHead title={error ? "Cannot sign in" : "Signing in"} />
      {error ? <Failure error={error} retry={() => void signIn(code)} /> : <Loading label="Checking the link…" />}
    </>
  );
}

function Instructions() {
  const reason = signedOutReason.value;
  const [title, answer] = SCREENS[reason === "no_link" && !address.value ? "damaged_link" : reason];
  return (
    <>
      <PageHead title={title} answer={answer} />
      {reason === "still_valid" && (
        <>
          <p>To revoke it, run this on the coordinator's machine:</p>
          <Command command={`distorch token revoke ${lastSessionName.value ?? "NAME"}`} />
        </>
      )}
      <p>For a new link, run this on the coordinator's machine:</p>
      <Command command={openCommand(address.value)} />
      {isLoopback && (
        <small>
          Add <code>--print</code> to get the link without starting a browser.
        </small>
      )}
    </>
  );
}
