// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"bytes"
	"encoding/binary"
	"hash/crc32"
	"io"
	"regexp"
)

const (
	pngSignature = "\x89PNG\r\n\x1a\n"
	// maxPNGHead bounds the bytes before the pixels that are searched for the prompt.
	maxPNGHead = 16 << 20
)

// additions matches the text that the pool adds to the inputs of a prompt: relocations and rerunInput.
var additions = regexp.MustCompile(relocation.String() + `|, ?"` + rerunInput + `": ?"\w+"`)

// restoreMetadata returns the content of r, and how many bytes shorter it is. If that is a PNG, the prompt
// that ComfyUI saved in it has the client's inputs again. Read errors are left to the caller.
func restoreMetadata(r io.Reader) (content io.Reader, removed int64) {
	var head bytes.Buffer
	next := func(n int64) []byte {
		if int64(head.Len())+n > maxPNGHead {
			return nil
		}
		if _, err := io.CopyN(&head, r, n); err != nil {
			return nil
		}
		return head.Bytes()[head.Len()-int(n):]
	}
	for isPNG := string(next(int64(len(pngSignature)))) == pngSignature; isPNG; {
		start, header := head.Len(), next(8) // length and type
		if header == nil || string(header[4:]) == "IDAT" {
			break
		}
		if next(int64(binary.BigEndian.Uint32(header))+crc32.Size) == nil {
			break
		}
		chunk := head.Bytes()[start+4 : head.Len()-crc32.Size] // type and data
		if bytes.HasPrefix(chunk, []byte("tEXtprompt\x00")) && additions.Match(chunk) {
			edited := additions.ReplaceAll(chunk, nil)
			removed = int64(len(chunk) - len(edited))
			head.Truncate(start)
			head.Write(binary.BigEndian.AppendUint32(nil, uint32(len(edited)-4)))
			head.Write(binary.BigEndian.AppendUint32(edited, crc32.ChecksumIEEE(edited)))
			break
		}
	}
	return io.MultiReader(&head, r), removed
}
