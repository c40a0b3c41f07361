// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfyui

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"slices"
	"sync/atomic"
	"testing"

	"github.com/coder/websocket"

	"github.com/distorch/distorch/test/support/cluster"
)

// startFakeServer returns a ComfyUI whose prompts end when mayEnd is closed. It calls onDownload for each file that it
// sends.
func startFakeServer(t *testing.T, mayEnd <-chan struct{}, onDownload func()) *Server {
	pages := make(chan *websocket.Conn, 1)
	routes := http.NewServeMux()
	routes.HandleFunc("/ws", func(w http.ResponseWriter, r *http.Request) {
		page, err := websocket.Accept(w, r, nil)
		if err != nil {
			t.Error(err)
			return
		}
		t.Cleanup(func() { page.CloseNow() })
		pages <- page
	})
	routes.HandleFunc("/api/prompt", func(w http.ResponseWriter, r *http.Request) {
		<-mayEnd
		page := <-pages
		saved := `{"type": "executed", "data": {"node": "1", "output": {"images": [{"filename": "a b.png"}]}}}`
		page.Write(r.Context(), websocket.MessageText, []byte(saved))
		page.Write(r.Context(), websocket.MessageText, []byte(`{"type": "execution_success"}`))
		pages <- page
		fmt.Fprint(w, "{}")
	})
	routes.HandleFunc("/api/view", func(w http.ResponseWriter, r *http.Request) {
		if name := r.FormValue("filename"); name != "a b.png" {
			t.Errorf("downloaded %q", name)
		}
		onDownload()
	})
	server := httptest.NewServer(routes)
	t.Cleanup(server.Close)
	return &Server{base: t.TempDir(), ComfyUI: &cluster.ComfyUI{URL: server.URL, Client: server.Client()}}
}

// The first server is so slow that the second one must compute all other prompts.
func TestDispatchUsesTheNextIdleServer(t *testing.T) {
	const count = 5
	othersDownloaded := make(chan struct{})
	atOnce := make(chan struct{})
	close(atOnce)
	var downloads atomic.Int32
	onDownload := func() {
		if downloads.Add(1) == count-1 {
			close(othersDownloaded)
		}
	}
	servers := []*Server{startFakeServer(t, othersDownloaded, onDownload), startFakeServer(t, atOnce, onDownload)}
	prompt := Graph{}
	prompt.Add("SaveImage", nil)

	result, err := Dispatch(t.Context(), servers, slices.Repeat([]Graph{prompt}, count))
	if err != nil || !slices.Equal(result.CountByServer(), []int{1, count - 1}) || downloads.Load() != count {
		t.Errorf("got %v, %d downloads and the error %v", result, downloads.Load(), err)
	}
	if counts := result[:3].CountByServer(); !slices.Equal(counts, []int{1, 2}) {
		t.Errorf("the first three prompts are divided as %v", counts)
	}
}
