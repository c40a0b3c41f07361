// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package daemon

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"strings"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/pairing"
)

// newDigitPrompt returns a confirmation that reads from a terminal until ctx ends. The user types the digits,
// because a late "yes" could confirm the next attempt. It calls abort if the input has ended.
func newDigitPrompt(ctx context.Context, in io.Reader, out io.Writer, abort context.CancelCauseFunc) pairing.Confirm {
	lines := make(chan string)
	go readLines(ctx, in, lines) // a read of standard input cannot be interrupted, so nothing waits for it
	return func(ctx context.Context, a pairing.Attempt) bool {
		fmt.Fprintf(out, "Connected to %q at %s. This PC's digits:\n\n    %s\n\n", a.Name, a.Address, a.Digits)
		for {
			fmt.Fprint(out, `Type the digits that the other PC shows, or "no" if they differ: `)
			select {
			case line, ok := <-lines:
				if !ok {
					fmt.Fprintln(out)
					abort(cmdutil.UsageError(errors.New("standard input ended before the digits were confirmed; run this in a terminal, or use `distorch token create`")))
					return false
				}
				switch normalizeAnswer(line) {
				case normalizeAnswer(a.Digits):
					fmt.Fprintln(out, "The digits match. Waiting for the other PC.")
					return true
				case "no", "n":
					return false
				}
				fmt.Fprintln(out, "That does not match.")
			case <-ctx.Done():
				fmt.Fprintln(out)
				return false
			}
		}
	}
}

func normalizeAnswer(text string) string {
	return strings.ToLower(strings.Join(strings.Fields(text), ""))
}

// readLines sends the lines of in until it or ctx ends, and then closes the channel.
func readLines(ctx context.Context, in io.Reader, lines chan<- string) {
	defer close(lines)
	for scanner := bufio.NewScanner(in); scanner.Scan(); {
		select {
		case lines <- scanner.Text():
		case <-ctx.Done():
			return
		}
	}
}
