// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package open

import (
	"bufio"
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"runtime"
	"strings"
	"testing"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/client"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// startCoordinator starts a TLS server that sends its name and the request's Host and
// Authorization, and then keeps the stream open.
func startCoordinator(t *testing.T, name, others string) (server *httptest.Server, address string, cfg *tls.Config) {
	server = httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Distorch-Coordinators", others)
		fmt.Fprintf(w, "%s %s [%s]\n", name, r.Host, r.Header.Get("Authorization"))
		http.NewResponseController(w).Flush()
		<-r.Context().Done()
	}))
	t.Cleanup(server.Close)
	cfg = server.Client().Transport.(*http.Transport).TLSClientConfig.Clone()
	cfg.ServerName = "example.com" // the name in httptest's certificate
	return server, server.Listener.Addr().String(), cfg
}

// firstLine returns the status and the first line of an answer, without waiting for its end.
func firstLine(t *testing.T, url string, change func(*http.Request)) string {
	t.Helper()
	req, _ := http.NewRequestWithContext(t.Context(), http.MethodGet, url, nil)
	if change != nil {
		change(req)
	}
	res, err := http.DefaultClient.Do(req)
	if err != nil {
		t.Fatal(err)
	}
	defer res.Body.Close()
	line, _ := bufio.NewReader(res.Body).ReadString('\n')
	return fmt.Sprint(res.StatusCode, " ", strings.TrimSpace(line))
}

func TestServe(t *testing.T) {
	second, secondAddress, _ := startCoordinator(t, "second", "")
	first, firstAddress, cfg := startCoordinator(t, "first", secondAddress)
	codes := 0
	cluster := &Cluster{upstream: client.NewUpstream([]string{firstAddress}, cfg), createCode: func(context.Context, []string) (*pb.CreateLinkResponse, error) {
		codes++
		return &pb.CreateLinkResponse{Code: fmt.Sprint("code", codes)}, nil
	}}
	stdin, keyboard := io.Pipe()
	screen, stdout := io.Pipe()
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	done := make(chan error, 1)
	go func() {
		defer stdout.Close()
		done <- Serve(ctx, &cmdutil.Env{Stdin: stdin, Stdout: stdout, Stderr: io.Discard}, cluster, Options{Print: true})
	}()
	links := bufio.NewScanner(screen)
	links.Scan()
	base, code, _ := strings.Cut(links.Text(), "#")
	if !strings.HasPrefix(base, "http://127.0.0.1:") || code != "code1" {
		t.Fatalf("the first link is %q", links.Text())
	}
	fmt.Fprintln(keyboard)
	keyboard.Close() // the end of the input must not end the proxy
	if links.Scan(); links.Text() != base+"#code2" {
		t.Errorf("the link after Enter is %q", links.Text())
	}

	host := strings.Trim(strings.TrimPrefix(base, "http://"), "/")
	expect := func(want string, change func(*http.Request)) {
		t.Helper()
		if got := firstLine(t, base+"v1/watch", change); !strings.HasPrefix(got, want) {
			t.Errorf("got %q, want %q", got, want)
		}
	}
	expect("200 first "+host+" []", nil)
	expect("200 first "+host+" [Bearer own]", func(r *http.Request) { r.Header.Set("Authorization", "Bearer own") })
	expect(`403 {"error":{"code":"forbidden"`, func(r *http.Request) { r.Host = "rebound.example.net" })
	expect(`403 {"error":{"code":"forbidden"`, func(r *http.Request) { r.Header.Set("Origin", "http://127.0.0.1:8188") })
	first.Close()
	expect("200 second", nil)
	second.Close()
	expect(`503 {"error":{"code":"unavailable","message":"no coordinator answers at 127.0.0.1:`, nil)
	stop()
	if err := <-done; err != nil {
		t.Error(err)
	}
}

func TestUpstreamRefusesAnotherCA(t *testing.T) {
	_, address, _ := startCoordinator(t, "foreign", "")
	if _, err := client.NewUpstream([]string{address}, &tls.Config{ServerName: "example.com"}).DialTLSContext(t.Context(), "", ""); err == nil {
		t.Error("the proxy trusts a server of another cluster")
	}
}

func TestBadFlags(t *testing.T) {
	for want, c := range map[string]openCommand{
		"--port 70000":       {options: Options{Port: 70000}},
		"--scopes":           {options: Options{Scopes: []string{"run"}}},
		"may only watch":     {options: Options{Scopes: []string{"operate"}}, phone: true},
		"--scopes invite":    {options: Options{Scopes: []string{"invite"}}, connectionFile: "line.txt"},
		"give one of them":   {url: "https://a.example", phone: true},
		"HTTPS address":      {url: "http://distorch.example.com"},
		`"https://a.test#x"`: {url: "https://a.test#x"},
	} {
		if err := c.checkFlags(); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want %q", err, want)
		}
	}
}

func TestPhoneLinkAvoidsLoopback(t *testing.T) {
	code := &pb.CreateLinkResponse{PhoneUrls: []string{"http://127.0.0.1:7805", "http://192.168.1.10:7805"}}
	if base, err := (&openCommand{phone: true}).remoteBase(code); base != code.PhoneUrls[1] || err != nil {
		t.Errorf("got %q, %v", base, err)
	}
}

func TestBrowserCommand(t *testing.T) {
	for d, want := range map[desktop]string{
		{system: "windows"}:                        "rundll32.exe url.dll,FileProtocolHandler",
		{system: "wsl", hasDisplay: true}:          "rundll32.exe url.dll,FileProtocolHandler",
		{system: "darwin"}:                         "open",
		{system: "linux", hasDisplay: true}:        "xdg-open",
		{system: "linux", browser: "firefox -P x"}: "firefox -P x",
		{system: "linux"}:                          "",
	} {
		if args, err := d.command(); strings.Join(args, " ") != want || (err != nil) != (want == "") {
			t.Errorf("%+v: %q, %v, want %q", d, args, err, want)
		}
	}
}

func TestRedirectFileIsPrivate(t *testing.T) {
	const link = "http://127.0.0.1:7805/#code"
	folder := t.TempDir()
	if _, err := openBrowser(t.Context(), desktop{system: "linux", browser: "no-such-browser", folder: folder}, link); err == nil {
		t.Error("a missing browser is no error")
	}
	if left, _ := os.ReadDir(folder); len(left) > 0 {
		t.Errorf("%v was left behind", left)
	}
	file, err := writeRedirect(folder, link)
	if err != nil {
		t.Fatal(err)
	}
	text, _ := os.ReadFile(file)
	info, _ := os.Stat(file)
	if !strings.Contains(string(text), `content="0;url=`+link+`"`) || runtime.GOOS != "windows" && info.Mode().Perm() != 0o600 {
		t.Errorf("mode %v: %s", info.Mode(), text)
	}
}

func TestQRCodeHasQuietZoneAndFinderPattern(t *testing.T) {
	text, err := drawQR("http://192.168.1.10:7805/#" + strings.Repeat("ab", 16))
	rows := strings.Split(strings.NewReplacer("\x1b[30;107m", "", "\x1b[0m", "").Replace(text), "\n")
	if err != nil || strings.TrimSpace(rows[0]+rows[1]) != "" || !strings.HasPrefix(rows[2], "    █▀▀▀▀▀█ ") || !strings.HasPrefix(rows[3], "    █ ███ █ ") {
		t.Errorf("%v:\n%s", err, strings.Join(rows, "\n"))
	}
}

func TestPipeEndsWithItsInput(t *testing.T) {
	_, address, cfg := startCoordinator(t, "first", "")
	cluster := &Cluster{upstream: client.NewUpstream([]string{address}, cfg), createCode: func(context.Context, []string) (*pb.CreateLinkResponse, error) {
		return &pb.CreateLinkResponse{Code: "code"}, nil
	}}
	var stdout strings.Builder
	env := &cmdutil.Env{Stdin: strings.NewReader(""), Stdout: &stdout, Stderr: io.Discard}
	if err := serveUntilInputEnds(t.Context(), env, cluster, Options{}); err != nil || !strings.HasSuffix(stdout.String(), "/#code\n") {
		t.Errorf("it printed %q and returned %v", stdout.String(), err)
	}
}

func TestLinkOpensTheView(t *testing.T) {
	for view, want := range map[string]string{
		"": "", "planner?v=1": "/planner?v=1", "/history": "/history", "http://127.0.0.1:4711/#/planner?v=1": "/planner?v=1",
	} {
		if got := newLink("https://a.example", &pb.CreateLinkResponse{Code: "code"}, parseView(view)).Link; got != "https://a.example/#code"+want {
			t.Errorf("--view %q gives %s", view, got)
		}
	}
}
