// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

import "./shell.css";

import type { ComponentChildren } from "preact";
import { useErrorBoundary, useLayoutEffect, useMemo, useRef } from "preact/hooks";
import { address } from "../router";
import { connection } from "../state/live";
import { session } from "../state/session";
import { pendingSignIn } from "../state/signin";
import { connectionProblem } from "../state/watch";
import { ActionDialog, Empty, Failure, Loading, PageHead, Permissions } from "../ui";
import { routes } from "../views/routes";
import { Header, StaleBanner } from "./Header";
import { SignIn } from "./SignIn";

/** The whole page: the sign-in screen, or the navigation and the current view. */
export function App() {
  const scopes = session.value?.scopes;
  const isLive = connection.value === "live";
  const permissions = useMemo(() => ({ isLive, scopes: scopes ?? [] }), [isLive, scopes]);
  if (!scopes || pendingSignIn.value) return <SignIn />;
  return (
    <Permissions.Provider value={permissions}>
      <Header />
      <Main />
    </Permissions.Provider>
  );
}

function Main() {
  const main = useRef<HTMLElement>(null);
  const path = JSON.stringify(address.value?.path ?? null);
  const shownPath = useRef(path);
  // As after loading a document, a new view starts at the top. A changed query keeps the focus where it is.
  useLayoutEffect(() => {
    if (shownPath.current === path) return;
    shownPath.current = path;
    main.current?.focus({ preventScroll: true });
    scrollTo(0, 0);
  }, [path]);
  return (
    <main ref={main} id="main" tabIndex={-1}>
      {connection.value === "stale" && <StaleBanner />}
      <ErrorBoundary key={path}>{connection.value === "connecting" ? <Connecting /> : <CurrentView />}</ErrorBoundary>
      <ActionDialog key={`dialog ${path}`} />
    </main>
  );
}

function CurrentView() {
  const [first = "", ...path] = address.value?.path ?? [];
  const View = routes.get(first);
  if (address.value && View) return <View path={path} query={address.value.query} />;
  return (
    <>
      <PageHead title="Not found" answer="No view has this address." />
      <Empty title="The link may be incomplete">
        Copy the whole link again, or <a href="#/">go to the cluster</a>.
      </Empty>
    </>
  );
}

function Connecting() {
  return (
    <>
      <PageHead title="Connecting" answer="The page opens as soon as the coordinator answers." />
      {connectionProblem.value && <Failure error={connectionProblem.value} />}
      <Loading label={connectionProblem.value ? "Trying again…" : "Loading the cluster…"} />
    </>
  );
}

/** Contains a view's exception, so that the navigation and the other views keep working. */
function ErrorBoundary({ children }: { children: ComponentChildren }) {
  const [error, reset] = useErrorBoundary((thrown: unknown) => console.error(thrown));
  if (!error) return <>{children}</>;
  return (
    <>
      <PageHead
        title="This view failed"
        answer="The cluster is not affected. Please report the message below as a bug."
      />
      <Failure error={error} retry={reset} />
    </>
  );
}
