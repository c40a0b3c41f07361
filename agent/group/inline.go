// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package group

// inlineRunner is a session that can compute on the caller's goroutine. A forward otherwise changes
// threads twice in each exchange, and the operating system may wake each on a core that is busy.
type inlineRunner interface {
	// RunInline calls issue, and returns when the work that it has issued is done.
	RunInline(issue func())
}

// chooseInline returns the session if the forward computes inline. It returns nil if the forward's
// goroutine must prefetch weights, quantise or send chunks while the device computes. Coded chunks are
// sent between two launches.
func (x *forward) chooseInline() inlineRunner {
	if x.copier != nil || len(x.chunks) > 1 && !x.isCoded() || x.f.RedundantKeys || x.member.cfg.Narrow || x.member.stage.Streams() {
		return nil
	}
	session, _ := x.member.session.(inlineRunner)
	return session
}

// submit calls issue, which queues work on the device. An inline forward also does that work.
func (x *forward) submit(issue func()) {
	if x.inline == nil {
		issue()
		return
	}
	x.inline.RunInline(issue)
}
