// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package open

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"strconv"
	"strings"
	"time"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/internal/base/network"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// Options configure Serve. The zero value opens a browser on a free port, with all scopes.
type Options struct {
	Print  bool // print the link and start no browser
	Port   int  // on 127.0.0.1; 0: a free one
	Scopes []string
	View   string        // that the link opens, such as /streams/demo; empty: the first
	Format output.Format // of the links on standard output; empty: text
}

// linkView is a one-time link.
type linkView struct {
	Link    string    `json:"link"`
	URL     string    `json:"url"` // the link without its code
	Scopes  []string  `json:"scopes"`
	Expires time.Time `json:"expires"`
}

func newLink(base string, code *pb.CreateLinkResponse, view string) linkView {
	base = strings.TrimSuffix(base, "/") + "/" // the page's paths are relative to it
	return linkView{Link: base + "#" + code.Code + view, URL: base, Scopes: code.Scopes, Expires: time.Unix(code.ExpiresUnix, 0).UTC()}
}

func (v linkView) print(env *cmdutil.Env, format output.Format) error {
	if format != "" && format != output.Table {
		return output.Write(env.Stdout, format, v)
	}
	_, err := fmt.Fprintln(env.Stdout, v.Link)
	return err
}

// Serve prints a link, opens it in a browser, and serves the page on loopback until ctx ends. Each
// line on standard input prints a new link. It returns nil when ctx ends.
func Serve(ctx context.Context, env *cmdutil.Env, cluster *Cluster, options Options) error {
	ln, err := network.ListenConfig{}.Listen(ctx, "tcp", net.JoinHostPort("127.0.0.1", strconv.Itoa(options.Port)))
	if err != nil {
		return fmt.Errorf("cannot serve the page on port %d; choose another with --port, or leave it out: %w", options.Port, err)
	}
	server := &http.Server{Handler: newProxy(cluster.upstream), ReadHeaderTimeout: 10 * time.Second, IdleTimeout: time.Minute,
		BaseContext: func(net.Listener) context.Context { return ctx }}
	failed := make(chan error, 1)
	go func() { failed <- server.Serve(ln) }()
	defer cluster.upstream.CloseIdleConnections()
	defer server.Close()

	printLink := func() (linkView, error) {
		code, err := cluster.createCode(ctx, options.Scopes)
		if err != nil {
			return linkView{}, err
		}
		link := newLink("http://"+ln.Addr().String(), code, options.View)
		return link, link.print(env, options.Format)
	}
	link, err := printLink()
	if err != nil {
		return err
	}
	advice := "Open this link in a browser."
	if !options.Print {
		if removeFile, err := Browser(ctx, link.Link); err != nil {
			advice = fmt.Sprintf("No browser was started: %v. Open this link in one.", err)
		} else {
			defer removeFile()
			advice = "The dashboard opens in your browser. If it does not, open this link."
		}
	}
	fmt.Fprintf(env.Stderr, "%s It works once, for two minutes.\nKeep this command running. Press Enter for a new link, or Ctrl-C to stop.\n", advice)
	for enter := ReadLines(ctx, env.Stdin); ; {
		select {
		case <-ctx.Done():
			return nil
		case err := <-failed:
			return fmt.Errorf("serve the page: %w", err)
		case <-enter:
			if _, err := printLink(); err != nil && ctx.Err() == nil {
				fmt.Fprintf(env.Stderr, "distorch: %s\n", cmdutil.OneLine(err))
			}
		}
	}
}

// ReadLines returns a channel that receives each line. The end of the input does not close
// it, so the command keeps running without a terminal.
func ReadLines(ctx context.Context, in io.Reader) <-chan string {
	lines := make(chan string)
	if in == nil || isBackgroundJob(in) {
		return lines
	}
	go func() {
		for scanner := bufio.NewScanner(in); scanner.Scan(); {
			select {
			case lines <- scanner.Text():
			case <-ctx.Done():
				return
			}
		}
	}()
	return lines
}
