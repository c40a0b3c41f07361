// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package stream

import (
	"errors"
	"fmt"
	"io"
	"os"
	"os/signal"
	"path/filepath"
	"strings"
	"syscall"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/internal/base/oserror"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// errReaderClosed reports that the program behind the pipe has exited, which ends a stream normally.
var errReaderClosed = errors.New("the reader of the video has exited")

// videoFile writes frames as YUV4MPEG2.
type videoFile struct {
	w         io.Writer
	file      *os.File // w, or nil for standard output
	hasHeader bool
}

// withVideo calls play with the destination of --out open. An existing file is unchanged until the
// first frame arrives.
func (p *Player) withVideo(path string, play func() error) (err error) {
	if path == "" {
		return play()
	}
	if ext := filepath.Ext(path); ext != "" && !strings.EqualFold(ext, ".y4m") {
		return cmdutil.UsageError(fmt.Errorf("--out %s: the format is Y4M; name a .y4m file, or use `--out - | ffmpeg -i - %[1]s`", path))
	}
	v := &videoFile{w: p.Env.Stdout}
	if path != "-" {
		existed := cmdutil.FileExists(path)
		if v.file, err = os.OpenFile(path, os.O_WRONLY|os.O_CREATE, 0o666); err != nil {
			return fmt.Errorf("--out: %w", err)
		}
		v.w = v.file
		defer func() {
			if err = errors.Join(err, v.file.Close()); !existed && !v.hasHeader {
				err = errors.Join(err, os.Remove(path))
			}
		}()
	}
	if output.IsTerminal(v.w) {
		return cmdutil.UsageError(fmt.Errorf("--out %s would write binary video to the terminal; add `| ffplay -`, or name a file", path))
	}
	broken := make(chan os.Signal, 1) // a closed pipe must not end the process before the stream
	signal.Notify(broken, syscall.SIGPIPE)
	defer signal.Stop(broken)
	p.video = v
	return play()
}

func (v *videoFile) write(f *pb.StreamFrame, fps float64) error {
	var header []byte
	if !v.hasHeader {
		if info, err := v.file.Stat(); err == nil && info.Mode().IsRegular() {
			if err := v.file.Truncate(0); err != nil {
				return err
			}
		}
		header = fmt.Appendf(nil, "YUV4MPEG2 W%d H%d F%.0f:1 Ip A1:1 C420jpeg XCOLORRANGE=LIMITED\n", f.Width, f.Height, fps)
		v.hasHeader = true
	}
	_, err := v.w.Write(appendYUV(append(header, "FRAME\n"...), f))
	if oserror.Is(err, syscall.EPIPE) {
		return errReaderClosed
	}
	return err
}

// appendYUV appends the planes of a frame in limited-range BT.601 4:2:0, which every player supports.
func appendYUV(out []byte, f *pb.StreamFrame) []byte {
	width, height := int(f.Width), int(f.Height)
	dot := func(x, y int, k [3]int) int {
		p := f.Rgb[3*(min(y, height-1)*width+min(x, width-1)):]
		return k[0]*int(p[0]) + k[1]*int(p[1]) + k[2]*int(p[2]) + 1<<15
	}
	for y := range height {
		for x := range width {
			out = append(out, byte(16+dot(x, y, [3]int{16829, 33039, 6416})>>16))
		}
	}
	for _, k := range [][3]int{{-9714, -19070, 28784}, {28784, -24103, -4681}} {
		for y := 0; y < height; y += 2 {
			for x := 0; x < width; x += 2 {
				out = append(out, byte(128+(dot(x, y, k)+dot(x+1, y, k)+dot(x, y+1, k)+dot(x+1, y+1, k))>>18))
			}
		}
	}
	return out
}
