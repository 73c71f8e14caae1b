// Reference implementation for the interoperability tests.
//
//   node interop.mjs PATH...   one CID a line: files and directories as `ipfs add --cid-version=1 --raw-leaves`

import { createReadStream, readdirSync, statSync } from 'node:fs'
import { join } from 'node:path'

import { importer } from 'ipfs-unixfs-importer'
import { fixedSize } from 'ipfs-unixfs-importer/chunker'
import { balanced } from 'ipfs-unixfs-importer/layout'

const options = {
  cidVersion: 1,
  rawLeaves: true,
  reduceSingleLeafToSelf: true,
  chunker: fixedSize({ chunkSize: 262144 }),
  layout: balanced({ maxChildrenPerNode: 174 })
}

function * sources (path, name) {
  if (statSync(path).isFile()) {
    yield { path: name, content: createReadStream(path) }
    return
  }
  yield { path: name }
  for (const child of readdirSync(path)) yield * sources(join(path, child), `${name}/${child}`)
}

async function add (path, put) {
  let root
  for await (const entry of importer(sources(path, 'it'), { put }, options)) root = entry.cid
  return root
}

for (const path of process.argv.slice(2)) console.log(String(await add(path, async cid => cid)))
